//! Defines the default AppArmor profiles. `default.apparmor` has their rules.
//!
//! With the kernel parameter in [`STACKING_PARAMETER`], a process that is `unconfined` and lacks `CAP_MAC_OVERRIDE`
//! does not get the profile that it asks for. The kernel stacks that profile on `unconfined`, which no rule for peers
//! expects, and which attaches the machine's profiles by path. An init process has dropped this capability before
//! `execve`. So it first enters the setup profile, which restricts nothing, but has another name.
//! *Source:* `is_profile_priv_restricted_to_stack` in `security/apparmor/domain.c` of Linux.
//!
//! The init process cannot enter the container's profile early instead, because a user's profile may forbid its steps.

/// The profile for containers that do not specify a profile.
pub const DEFAULT_PROFILE: &str = "skep-default";

/// The default profile for containers with the `init` option. This profile also allows signals to
/// unconfined processes, so that the program can signal its init process. The init process is
/// unconfined because it never calls `execve`, and AppArmor applies a profile only at `execve`. The
/// extra rule is safe, because the container has its own pid namespace and cannot see the machine's
/// processes.
pub(crate) const INIT_PROFILE: &str = "skep-default-init";

/// The file of a kernel parameter, relative to the root directory. Ubuntu 26.04 sets it to 1.
pub(crate) const STACKING_PARAMETER: &str = "proc/sys/kernel/apparmor_restrict_unprivileged_unconfined";

/// The names of the profiles that one runtime loads.
#[derive(Debug)]
pub(crate) struct ProfileNames {
    pub(crate) default: String,
    pub(crate) init: String,
    /// `None` if the kernel lacks [`STACKING_PARAMETER`]. The parser of such a machine may not know its flag.
    /// The name must not begin like the others, or containers could trace a process that has it.
    pub(crate) setup: Option<String>,
}

impl ProfileNames {
    /// Returns the names that begin with `prefix`.
    pub(crate) fn new(prefix: &str, can_stack: bool) -> Self {
        let setup = can_stack.then(|| format!("{prefix}-setup"));
        Self { default: format!("{prefix}-default"), init: format!("{prefix}-default-init"), setup }
    }

    /// Returns all names.
    pub(crate) fn all(&self) -> impl Iterator<Item = &String> {
        [&self.default, &self.init].into_iter().chain(&self.setup)
    }

    /// Returns the profiles in the language of `apparmor_parser`. *Source:* apparmor.d(5).
    pub(crate) fn profiles(&self) -> String {
        let variant = |name: &str, rules: &str| {
            let text = include_str!("default.apparmor").replace("DEFAULT", &self.default);
            text.replace("NAME", name).replace("EXTRA_RULES", rules)
        };
        let mut init_rules = "signal (send) peer=unconfined,".to_owned();
        let mut setup = String::new();
        if let Some(name) = &self.setup {
            init_rules += &format!(" signal (send) peer={name},");
            setup = format!("profile {name} flags=(unconfined) {{\n}}\n");
        }
        [variant(&self.default, ""), variant(&self.init, &init_rules), setup].concat()
    }

    /// Returns whether the kernel's list of profiles contains all of these.
    pub(crate) fn are_all_in(&self, list: &str) -> bool {
        self.all().all(|name| is_listed(list, name))
    }

    /// Returns whether the kernel's list contains the profiles for containers. They may be from an earlier version.
    pub(crate) fn are_usable_in(&self, list: &str) -> bool {
        is_listed(list, &self.default) && is_listed(list, &self.init)
    }
}

/// Each line of the list has the form `NAME (MODE)`.
fn is_listed(list: &str, name: &str) -> bool {
    list.lines().any(|line| line.split(" (").next() == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apparmor_check_requires_all_profiles_to_be_loaded() {
        let [plain, stacking] = [false, true].map(|can_stack| ProfileNames::new("skep", can_stack));
        assert_eq!([&plain.default, &plain.init], [DEFAULT_PROFILE, INIT_PROFILE]);
        let earlier = "a (enforce)\nskep-default-init (enforce)\nskep-default (complain)\n";
        assert!(plain.are_all_in(earlier) && stacking.are_usable_in(earlier) && !stacking.are_all_in(earlier));
        assert!(stacking.are_all_in(&format!("{earlier}skep-setup (unconfined)\n")));
        assert!(!plain.are_usable_in("skep-default-init (enforce)\n"));
        assert!(!plain.are_usable_in(""));
    }
}
