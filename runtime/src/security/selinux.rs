//! Computes the SELinux labels of a container.
//!
//! A label has the form `user:role:type:level`. The types come from the machine's policy and
//! isolate containers from the machine. The level contains categories (MCS), which isolate
//! containers from each other. *Source:* lxc_contexts(5), container_selinux(8).

use std::collections::BTreeSet;

pub use crate::container::{Relabel, SelinuxLabels};

/// The option that turns the labels of a container off.
pub const DISABLE: &str = "disable";

/// Number of MCS categories in the SELinux policies of Linux distributions.
const CATEGORIES: u16 = 1024;

/// Number of MCS categories per container. The categories are derived from the container id, so
/// they need no allocator and survive restarts. However, two containers can get the same categories
/// by chance. With the usual two categories, this is likely among 1,000 containers. With four, the
/// probability is 0.001 %.
const CATEGORIES_PER_CONTAINER: usize = 4;

/// The level without categories. All containers can use files with this level.
const SHARED_LEVEL: &str = "s0";

impl SelinuxLabels {
    /// Returns the label for the source of a mount.
    #[must_use]
    pub(crate) fn for_source(&self, relabel: Relabel) -> String {
        match relabel {
            Relabel::Shared => with_part(&self.mount, LEVEL, SHARED_LEVEL),
            Relabel::Private => self.mount.clone(),
        }
    }
}

/// The labels that the policy of the machine defines for containers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelinuxPolicy {
    /// Label of processes.
    pub process: String,
    /// Label of files that containers can change.
    pub file: String,
    /// Label of files that containers can only read and execute.
    pub read_only_file: String,
}

// Positions of the parts of a label.
const USER: usize = 0;
const ROLE: usize = 1;
const TYPE: usize = 2;
const LEVEL: usize = 3;

impl SelinuxPolicy {
    /// Parses the file `lxc_contexts` of a policy. Returns `None` if a label is missing.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let label = |key| setting(text, key).filter(|label| label.split(':').count() > LEVEL).map(str::to_owned);
        let file = label("file")?;
        Some(Self {
            process: label("process")?,
            read_only_file: label("ro_file").unwrap_or_else(|| file.clone()),
            file,
        })
    }

    /// Returns the labels of the container `id`, changed by the user's options.
    #[must_use]
    pub fn labels(&self, id: &str, options: &[String]) -> SelinuxLabels {
        let level = level(id);
        let (mut process, mut mount) = (with_part(&self.process, LEVEL, &level), with_part(&self.file, LEVEL, &level));
        for (name, value) in options.iter().filter_map(|option| option.split_once(':')) {
            let (in_process, in_mount) = match name {
                "user" => (Some(USER), Some(USER)),
                "role" => (Some(ROLE), None),
                "type" => (Some(TYPE), None),
                "filetype" => (None, Some(TYPE)),
                "level" => (Some(LEVEL), Some(LEVEL)),
                _ => (None, None),
            };
            for (label, position) in [(&mut process, in_process), (&mut mount, in_mount)] {
                if let Some(position) = position {
                    *label = with_part(label, position, value);
                }
            }
        }
        SelinuxLabels { process, mount }
    }
}

/// Returns whether the text is a valid value of `--security-opt label=`. This check prevents the
/// injection of mount options.
#[must_use]
pub fn is_option(option: &str) -> bool {
    let Some((name, value)) = option.split_once(':') else { return option == DISABLE };
    let signs = if name == "level" { "_-.:," } else { "_-." };
    let is_plain = value.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c));
    ["user", "role", "type", "filetype", "level"].contains(&name) && is_plain && (1..=255).contains(&value.len())
}

/// Returns the value of a line `KEY = VALUE` in a configuration file of SELinux.
#[must_use]
pub fn setting<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let (_, value) = text.lines().filter_map(|line| line.split_once('=')).find(|(name, _)| name.trim() == key)?;
    Some(value.trim().trim_matches('"'))
}

/// Adds a label to the options of a mount. All files of the mount then have this label.
#[must_use]
pub fn mount_options(options: &str, label: Option<&str>) -> String {
    match label {
        None => options.to_owned(),
        // Quote the label, because its commas would otherwise be read as separators of mount
        // options.
        Some(label) if options.is_empty() => format!("context=\"{label}\""),
        Some(label) => format!("{options},context=\"{label}\""),
    }
}

fn with_part(label: &str, position: usize, value: &str) -> String {
    let parts = label.splitn(LEVEL + 1, ':').enumerate();
    parts.map(|(at, part)| if at == position { value } else { part }).collect::<Vec<_>>().join(":")
}

/// Returns the level of a container, with sorted categories.
fn level(id: &str) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, id.as_bytes());
    let mut categories = BTreeSet::new();
    for pair in hash.as_ref().as_chunks().0 {
        if categories.len() < CATEGORIES_PER_CONTAINER {
            categories.insert(u16::from_le_bytes(*pair) % CATEGORIES);
        }
    }
    let names: Vec<String> = categories.iter().map(|number| format!("c{number}")).collect();
    format!("{SHARED_LEVEL}:{}", names.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(id: &str, options: &[&str]) -> SelinuxLabels {
        let policy = SelinuxPolicy::parse("process = \"u:r:container_t:s0\"\n# a\nfile=\"u:o:file_t:s0\"\n").unwrap();
        policy.labels(id, &options.iter().map(|option| (*option).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn each_container_gets_unique_and_stable_selinux_categories() {
        let all: BTreeSet<String> = (0..2000).map(|number| labels(&number.to_string(), &[]).process).collect();
        assert_eq!(all.len(), 2000);
        assert!(all.iter().all(|label| label.starts_with("u:r:container_t:s0:c") && label.split(',').count() == 4));
        let web = labels("web", &[]);
        assert_eq!(web.process.replace("r:container_t", "o:file_t"), web.mount);
        assert_eq!(web.for_source(Relabel::Private), labels("web", &[]).mount);
        assert_eq!(web.for_source(Relabel::Shared), "u:o:file_t:s0");
    }

    #[test]
    fn label_options_override_fields_of_the_selinux_labels() {
        let changed = labels("web", &["user:a", "role:b", "type:c", "filetype:d", "level:s0:c1,c2"]);
        assert_eq!((changed.process.as_str(), changed.mount.as_str()), ("a:b:c:s0:c1,c2", "a:o:d:s0:c1,c2"));
    }

    #[test]
    fn label_option_cannot_inject_mount_options() {
        assert!(["disable", "type:spc_t", "level:s0-s0:c0.c5,c9"].into_iter().all(is_option));
        for option in ["", "type", "type:", "kind:a", "type:a:b", "user:a,b", "level:s0\",upperdir=/"] {
            assert!(!is_option(option), "{option}");
        }
        assert_eq!(mount_options("mode=755", Some("a:b:c:s0:c1,c2")), "mode=755,context=\"a:b:c:s0:c1,c2\"");
    }

    #[test]
    fn policy_without_container_labels_is_not_used() {
        assert_eq!(SelinuxPolicy::parse("process = \"u:r:container_t:s0\""), None);
        assert_eq!(SelinuxPolicy::parse("process = u:r:t\nfile = u:r:t"), None);
    }
}
