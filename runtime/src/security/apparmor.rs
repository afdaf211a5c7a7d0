//! Defines the default AppArmor profiles. `default.apparmor` has their rules.

/// The profile for containers that do not specify a profile.
pub const DEFAULT_PROFILE: &str = "skep-default";

/// The default profile for containers with the `init` option. This profile also allows signals to
/// unconfined processes, so that the program can signal its init process. The init process is
/// unconfined because it never calls `execve`, and AppArmor applies a profile only at `execve`. The
/// extra rule is safe, because the container has its own pid namespace and cannot see the machine's
/// processes.
pub(crate) const INIT_PROFILE: &str = "skep-default-init";

/// Returns the default profiles in the language of `apparmor_parser`. *Source:* apparmor.d(5).
#[must_use]
pub(crate) fn default_profiles() -> String {
    let variants = [(DEFAULT_PROFILE, ""), (INIT_PROFILE, "signal (send) peer=unconfined,")];
    let text = |(name, rules)| include_str!("default.apparmor").replace("NAME", name).replace("EXTRA_RULES", rules);
    variants.map(text).concat()
}

/// Returns whether the kernel's list of profiles contains the default profiles. Each line of the
/// list has the form `NAME (MODE)`.
#[must_use]
pub(crate) fn has_default_profiles(list: &str) -> bool {
    let has = |name: &&str| list.lines().any(|line| line.split(" (").next() == Some(*name));
    [DEFAULT_PROFILE, INIT_PROFILE].iter().all(has)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apparmor_check_requires_both_default_profiles_to_be_loaded() {
        assert!(has_default_profiles("a (enforce)\nskep-default-init (enforce)\nskep-default (complain)\n"));
        assert!(!has_default_profiles("skep-default-init (enforce)\n"));
        assert!(!has_default_profiles(""));
    }
}
