//! Computes the device rules of containers that can use more than the standard devices.
//!
//! On cgroup v1, a group can never allow more devices than its parent, and the usual parent group
//! allows only the standard devices. So a container that needs more devices is placed under a
//! different parent group, which allows all devices. This applies only to the `devices` hierarchy.
//! The name of this parent is the name of the usual parent plus `.devices`. Container ids contain
//! no dot, so the name cannot collide with a container's group.

use std::path::PathBuf;

use super::devices::{ALL, ALLOWED, CREATE, DeviceRule, READ, WRITE};
use super::{ControlGroup, Setting, Version};

/// The devices that a container can use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum DeviceAccess {
    /// The standard devices.
    #[default]
    Standard,
    /// The standard devices, and the devices that match at least one of these rules.
    Rules(Vec<DeviceRule>),
    /// All devices of the machine.
    All,
}

/// Parses the permissions in a device rule, for example `rw`. An empty string means all
/// permissions.
#[must_use]
pub(crate) fn parse_access(text: &str) -> Option<u32> {
    if text.is_empty() {
        return Some(ALL);
    }
    let bit = |letter| match letter {
        'r' => Some(READ),
        'w' => Some(WRITE),
        'm' => Some(CREATE),
        _ => None,
    };
    text.chars().try_fold(0, |bits, letter| Some(bits | bit(letter)?))
}

/// Parses a device rule in the cgroup v1 format, for example `c 10:200 rwm`. The device type `a`
/// (all) yields two rules: one for block devices and one for character devices.
#[must_use]
pub fn parse_rule(text: &str) -> Option<Vec<DeviceRule>> {
    let number = |text: &str| match text {
        "*" => Some(None),
        digits if digits.bytes().all(|b| b.is_ascii_digit()) => digits.parse().ok().map(Some),
        _ => None,
    };
    let [kind, numbers, access] = text.split(' ').collect::<Vec<_>>()[..] else { return None };
    let (major, minor) = numbers.split_once(':')?;
    let (major, minor) = (number(major)?, number(minor)?);
    let access = Some(access).filter(|access| !access.is_empty()).and_then(parse_access)?;
    let rule = |block| DeviceRule { block, major, minor, access };
    match kind {
        "b" => Some(vec![rule(true)]),
        "c" => Some(vec![rule(false)]),
        "a" => Some(vec![rule(true), rule(false)]),
        _ => None,
    }
}

/// Combines the standard device rules with the extra rules (`more`), and removes duplicates.
#[must_use]
pub fn all_rules(more: &[DeviceRule]) -> Vec<DeviceRule> {
    let mut rules = ALLOWED.to_vec();
    for rule in more {
        if !rules.contains(rule) {
            rules.push(*rule);
        }
    }
    rules
}

/// Places a container's v1 `devices` group under the parent group that allows all devices. Only the
/// path in `groups` changes. Does nothing if the machine uses cgroup v2 for device rules.
pub(crate) fn use_own_rules(groups: &mut [ControlGroup]) {
    for group in groups.iter_mut().filter(|group| has_rule_file(group)) {
        if let Some((parent, id)) = group.dir.parent().zip(group.dir.file_name()) {
            group.dir = own_rules_dir(parent.to_owned()).join(id);
        }
    }
}

/// Adds the device rules to the settings of the v1 `devices` group. The rules for the standard
/// devices are marked as optional, so a failure to write them is ignored. The reason is that the
/// kernel may refuse these rules if the daemon itself runs in a container.
pub(crate) fn add_settings(groups: &mut [ControlGroup], access: &DeviceAccess) {
    let DeviceAccess::Rules(rules) = access else { return };
    for group in groups.iter_mut().filter(|group| has_rule_file(group)) {
        group.settings.push(Setting::required("devices.deny", "a"));
        let standard = ALLOWED.iter().map(|rule| Setting::optional("devices.allow", rule.text()));
        let more = rules.iter().filter(|rule| !ALLOWED.contains(rule));
        group.settings.extend(standard.chain(more.map(|rule| Setting::required("devices.allow", rule.text()))));
    }
}

/// Returns the v1 parent group for containers with extra devices, and the index of its hierarchy in
/// `parents`. This group allows all devices. Returns `None` if the machine uses cgroup v2 for
/// device rules.
#[must_use]
pub(crate) fn own_rules_parent(parents: &[ControlGroup]) -> Option<(usize, ControlGroup)> {
    let (position, parent) = parents.iter().enumerate().find(|(_, group)| has_rule_file(group))?;
    let settings = parent.settings.iter().filter(|setting| !setting.file.starts_with("devices."));
    let (dir, settings) = (own_rules_dir(parent.dir.clone()), settings.cloned().collect());
    Some((position, ControlGroup { dir, settings, ..parent.clone() }))
}

fn own_rules_dir(parent: PathBuf) -> PathBuf {
    let mut path = parent.into_os_string();
    path.push(".devices");
    path.into()
}

fn has_rule_file(group: &ControlGroup) -> bool {
    group.version == Version::V1 && group.has("devices")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn group(version: Version, controller: &str, dir: &str) -> ControlGroup {
        let controllers = vec![controller.to_owned()];
        ControlGroup { version, controllers, dir: dir.into(), label: String::new(), settings: Vec::new() }
    }

    #[test]
    fn device_rules_are_parsed_from_dockers_text_format() {
        let rule = |block, major, minor, access| DeviceRule { block, major, minor, access };
        let cases = [
            ("c 10:200 rwm", Some(vec![rule(false, Some(10), Some(200), ALL)])),
            ("b *:* r", Some(vec![rule(true, None, None, READ)])),
            ("a 7:* w", Some(vec![rule(true, Some(7), None, WRITE), rule(false, Some(7), None, WRITE)])),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_rule(text), expected, "{text}");
        }
        for text in [
            "",
            "c 10:200",
            "c 10:200 ",
            "c 10 rwm",
            "x 1:3 r",
            "c 1:+3 r",
            "c 1:3 x",
            "c  1:3 r",
            "c 1:3 r m",
            "c :3 r",
        ] {
            assert_eq!(parse_rule(text), None, "{text:?}");
        }
        assert_eq!((parse_access(""), parse_access("mr"), parse_access("x")), (Some(ALL), Some(CREATE | READ), None));
    }

    #[test]
    fn custom_device_rules_need_a_separate_parent_cgroup() {
        let mut groups = [
            group(Version::V1, "memory", "/c/memory/skep/web"),
            group(Version::V1, "devices", "/c/devices/skep/web"),
            group(Version::V2, "devices", "/c/unified/skep/web"),
        ];
        use_own_rules(&mut groups);
        add_settings(&mut groups, &DeviceAccess::Rules(parse_rule("b 7:0 r").unwrap()));
        let dirs = groups.each_ref().map(|g| g.dir.as_path());
        assert_eq!(dirs, ["/c/memory/skep/web", "/c/devices/skep.devices/web", "/c/unified/skep/web"].map(Path::new));
        assert_eq!(groups[1].settings.first(), Some(&Setting::required("devices.deny", "a")));
        assert_eq!(groups[1].settings.last(), Some(&Setting::required("devices.allow", "b 7:0 r")));
        assert!(groups[0].settings.is_empty() && groups[2].settings.is_empty());
    }

    #[test]
    fn separate_parent_cgroup_has_no_device_rules() {
        let mut parents = [group(Version::V1, "cpu", "/c/cpu/a/b"), group(Version::V1, "devices", "/c/devices/a/b")];
        parents[1].settings =
            vec![Setting::required("cgroup.clone_children", 1), Setting::required("devices.deny", "a")];
        let (position, parent) = own_rules_parent(&parents).unwrap();
        assert_eq!((position, parent.dir.as_path()), (1, Path::new("/c/devices/a/b.devices")));
        assert_eq!(parent.settings, [Setting::required("cgroup.clone_children", 1)]);
        assert!(own_rules_parent(&parents[..1]).is_none());
    }
}
