//! Lists the devices that every container may use. As in Docker, these are the standard devices. On
//! cgroup v1, the kernel reads the device rules as text. For cgroup v2, [`program`](super::program)
//! compiles the rules to an eBPF program.

use super::Setting;

/// Bit for the permission to create a device node.
pub const CREATE: u32 = 1;
/// Bit for the permission to open a device for reading.
pub(crate) const READ: u32 = 2;
/// Bit for the permission to open a device for writing.
pub(crate) const WRITE: u32 = 4;

/// Bits for all kinds of access.
pub const ALL: u32 = CREATE | READ | WRITE;

/// A rule that allows access to some devices. Access is denied by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceRule {
    /// Whether the rule is for block devices. Otherwise it is for character devices.
    pub block: bool,
    /// Major number of the devices, or `None` for all.
    pub major: Option<u32>,
    /// Minor number of the device, or `None` for all.
    pub minor: Option<u32>,
    /// Bits of the allowed access: [`CREATE`], [`READ`] and [`WRITE`].
    pub access: u32,
}

/// The device rules of all containers. The first two rules allow creating any device node, which is
/// safe because they do not allow opening the node. The remaining rules allow using these devices:
/// `null`, `zero`, `full`, `random`, `urandom`, `tty`, `console`, `ptmx`, the pseudoterminals in
/// `/dev/pts`, and the TUN device.
pub const ALLOWED: [DeviceRule; 12] = [
    DeviceRule { block: false, major: None, minor: None, access: CREATE },
    DeviceRule { block: true, major: None, minor: None, access: CREATE },
    character(1, Some(3)),
    character(1, Some(5)),
    character(1, Some(7)),
    character(1, Some(8)),
    character(1, Some(9)),
    character(5, Some(0)),
    character(5, Some(1)),
    character(5, Some(2)),
    character(136, None),
    character(10, Some(200)),
];

const fn character(major: u32, minor: Option<u32>) -> DeviceRule {
    DeviceRule { block: false, major: Some(major), minor, access: ALL }
}

impl DeviceRule {
    /// Returns the rule in the format of the v1 controller, for example `c 1:3 rwm`. *Source:*
    /// `admin-guide/cgroup-v1/devices.rst` of the kernel.
    #[must_use]
    pub fn text(self) -> String {
        let number = |n: Option<u32>| n.map_or("*".to_owned(), |n| n.to_string());
        let access = [(READ, 'r'), (WRITE, 'w'), (CREATE, 'm')];
        let access: String =
            access.iter().filter(|(bit, _)| self.access & bit != 0).map(|(_, letter)| letter).collect();
        format!("{} {}:{} {access}", if self.block { 'b' } else { 'c' }, number(self.major), number(self.minor))
    }
}

/// Returns the device rules for the v1 parent group, which the container groups inherit. The kernel
/// refuses a rule if an ancestor group denies the device. That error is safe to ignore: containers
/// then simply cannot use the device.
#[must_use]
pub(crate) fn parent_rules() -> Vec<Setting> {
    let deny = Setting::required("devices.deny", "a");
    std::iter::once(deny).chain(ALLOWED.iter().map(|rule| Setting::optional("devices.allow", rule.text()))).collect()
}

/// The file that lists the device rules of a v1 group.
pub(crate) const LIST_FILE: &str = "devices.list";

/// Returns whether a v1 group is limited to the rules in [`ALLOWED`]. `list` is the content of its
/// [`LIST_FILE`].
#[must_use]
pub(crate) fn is_restricted(list: &str) -> bool {
    list.lines().all(|line| ALLOWED.iter().any(|rule| rule.text() == line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_device_rule_denies_everything() {
        let rules = parent_rules();
        assert_eq!(rules[0], Setting::required("devices.deny", "a"));
        assert!(rules[1..].iter().all(|r| r.file == "devices.allow"));
    }

    #[test]
    fn device_rules_use_the_kernel_format() {
        let values: Vec<String> = parent_rules().into_iter().map(|s| s.value).collect();
        for text in ["c *:* m", "b *:* m", "c 1:3 rwm", "c 136:* rwm"] {
            assert!(values.iter().any(|v| v == text), "{text}");
        }
    }

    #[test]
    fn cgroup_is_considered_unrestricted_if_it_allows_an_extra_device() {
        assert!(is_restricted("c *:* m\nb *:* m\nc 1:3 rwm\n") && is_restricted(""));
        assert!(!is_restricted("a *:* rwm\n"));
        assert!(!is_restricted("c 1:3 rwm\nb 8:0 rwm\n"));
    }
}
