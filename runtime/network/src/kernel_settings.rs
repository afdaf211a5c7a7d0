//! Reads and writes kernel settings in `/proc/sys`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::NetworkError;
use super::bridge::Bridge;
use super::sysctl::{open_proc, write_below};

/// With these settings, an interface ignores the routes and addresses that are announced by
/// containers. Otherwise a malicious container could redirect the machine's traffic to itself.
/// *Source:* CVE-2020-13401.
const INTERFACE_SETTINGS: [(&str, &str, &str); 3] =
    [("ipv6", "accept_ra", "0"), ("ipv6", "accept_redirects", "0"), ("ipv4", "accept_redirects", "0")];

/// Returns the path of the file that contains a setting. `interface` is the name of an interface,
/// `all` or `default`.
fn setting_path(family: &str, interface: &str, name: &str) -> PathBuf {
    Path::new("/proc/sys/net").join(family).join("conf").join(interface).join(name)
}

/// Sysctl settings for a container's new network namespace. The settings are written before any
/// interface is added, so that the interfaces inherit them. This avoids changing each interface
/// later, which would take a global kernel lock. To disable IPv4 redirects, both `default` and
/// `all` must be set.
const NAMESPACE_SETTINGS: [(&str, &str, &str, &str); 3] = [
    ("ipv6", "default", "disable_ipv6", "1"),
    ("ipv4", "default", "accept_redirects", "0"),
    ("ipv4", "all", "accept_redirects", "0"),
];

/// Configures the network namespace of this thread. New interfaces then ignore the routes and
/// addresses that are announced by other machines or containers.
pub(crate) fn harden_namespace() -> Result<(), NetworkError> {
    let proc = open_proc().map_err(|source| NetworkError::Setting { path: "/proc".into(), source })?;
    NAMESPACE_SETTINGS.iter().try_for_each(|(family, interface, name, value)| {
        let written = write_below(&proc, &format!("sys/net/{family}/conf/{interface}/{name}"), value);
        ignore_missing(
            written.map_err(|source| NetworkError::Setting { path: setting_path(family, interface, name), source }),
        )
    })
}

/// Disables IPv6 on new bridge ports. Each port would otherwise keep a route, and the kernel reads
/// all IPv6 routes whenever an interface changes.
///
/// The setting is written after the container has started. The write does not sleep while another
/// thread changes an interface, but retries in a busy loop, which would slow down other starts. The
/// delay is safe, because a port passes every frame to its bridge.
#[derive(Debug, Default)]
pub(crate) struct Ipv6Settings {
    /// The directory with the settings. It stays open, because opening it is slow on a machine with
    /// many containers.
    directory: Option<OwnedFd>,
    /// The names of the ports that were added since the last [`Self::advance`].
    new: Vec<String>,
    /// The names of the ports that the next [`Self::advance`] changes.
    due: Vec<String>,
}

impl Ipv6Settings {
    /// Adds a port. The second [`Self::advance`] from now disables IPv6 on it.
    pub(crate) fn add(&mut self, interface: String) {
        self.new.push(interface);
    }

    /// Disables IPv6 on the ports that are due.
    pub(crate) fn advance(&mut self) {
        for interface in std::mem::replace(&mut self.due, std::mem::take(&mut self.new)) {
            self.disable(&interface);
        }
    }

    /// Disables IPv6 on an interface now. Ignores errors, because the interface may be gone.
    fn disable(&mut self, interface: &str) {
        let open = || File::open("/proc/sys/net/ipv6/conf").map(OwnedFd::from).ok();
        self.directory = self.directory.take().or_else(open);
        let _ = self.directory.as_ref().map(|dir| write_below(dir, &format!("{interface}/disable_ipv6"), "1"));
    }
}

/// Applies the settings of a bridge.
pub(crate) fn configure_bridge(bridge: &Bridge) -> Result<(), NetworkError> {
    let set = |family, name, value| ignore_missing(write_setting(setting_path(family, &bridge.name, name), value));
    if bridge.routes_ipv6() {
        enable_ipv6(&bridge.name)?;
    } else {
        harden_interface(&bridge.name)?;
        set("ipv6", "disable_ipv6", "1")?;
    }
    if bridge.is_overlay {
        // The machine must not answer ARP requests on this bridge, because a container may have the
        // same address as the machine.
        set("ipv4", "arp_ignore", "8")
    } else {
        // This setting lets programs on this machine reach published ports at 127.0.0.1.
        set("ipv4", "route_localnet", "1")
    }
}

/// Detects changes to a bridge's sysctl settings. Holds each setting's open file, together with the
/// first byte of its last known value. The files stay open, because opening one is slow: the kernel
/// searches the entries of every network namespace. With a thousand containers, this search takes a
/// millisecond.
#[derive(Debug, Default)]
pub(crate) struct WatchedSettings(Vec<(Option<u8>, File)>);

impl WatchedSettings {
    /// Records the current settings of a bridge, and then writes the correct values. The order
    /// matters. If the values were written first, another program could change one before it is
    /// recorded, and that change would never be detected.
    pub(crate) fn apply(bridge: &Bridge) -> Result<Self, NetworkError> {
        let common = INTERFACE_SETTINGS.iter().map(|(family, name, _)| (*family, *name));
        let names = common.chain([("ipv6", "disable_ipv6"), ("ipv4", "route_localnet")]);
        let files = names.filter_map(|(family, name)| File::open(setting_path(family, &bridge.name, name)).ok());
        let watched = files.map(|file| (first_byte(&file), file)).collect();
        configure_bridge(bridge).map(|()| Self(watched))
    }

    /// Returns true if a setting has changed, or if no settings were recorded yet.
    pub(crate) fn have_changed(&self) -> bool {
        self.0.is_empty() || self.0.iter().any(|(value, file)| first_byte(file) != *value)
    }
}

fn first_byte(file: &File) -> Option<u8> {
    let mut bytes = [0; 8];
    file.read_at(&mut bytes, 0).ok().map(|_| bytes[0])
}

/// Enables IPv6 for an interface in the thread's network namespace.
pub(crate) fn enable_ipv6(interface: &str) -> Result<(), NetworkError> {
    harden_interface(interface)?;
    let set = |name| write_setting(setting_path("ipv6", interface, name), "0");
    set("accept_dad").and_then(|()| set("disable_ipv6")).map_err(|error| match error {
        NetworkError::Setting { source, .. } if source.kind() == io::ErrorKind::NotFound => NetworkError::NoIpv6,
        other => other,
    })
}

/// Returns whether a setting is on, or `None` if the setting does not exist.
fn is_on(family: &str, interface: &str, name: &str) -> Option<bool> {
    fs::read(setting_path(family, interface, name)).ok().map(|value| value.trim_ascii() != b"0")
}

/// Returns whether the IPv6 setting `forwarding` is on for an interface, or for `all`.
pub(crate) fn is_forwarding_ipv6(interface: &str) -> bool {
    is_on("ipv6", interface, "forwarding") == Some(true)
}

/// Returns whether an interface forwards IPv6 packets even if the whole machine does not.
pub(crate) fn is_forced_ipv6(interface: &str) -> bool {
    is_on("ipv6", interface, "force_forwarding") == Some(true)
}

/// Enables IPv6 forwarding for the whole machine. With forwarding on, an interface whose
/// `accept_ra` is 1 ignores router advertisements, so the machine would lose its default route. To
/// prevent this, the function first changes `accept_ra` from 1 to 2 on each interface. Call the
/// function again to make the same change on new interfaces.
pub(crate) fn start_forwarding_ipv6<'a>(interfaces: impl Iterator<Item = &'a str>) -> Result<(), NetworkError> {
    for path in interfaces.map(|interface| setting_path("ipv6", interface, "accept_ra")) {
        if fs::read(&path).is_ok_and(|value| value.trim_ascii() == b"1") {
            ignore_missing(write_setting(path, "2"))?;
        }
    }
    ignore_missing(write_setting(setting_path("ipv6", "all", "forwarding"), "1"))
}

/// Disables IPv6 forwarding for the machine. The kernel then clears the settings of all `interfaces`,
/// so the function sets `force_forwarding` again, and `forwarding` for the interfaces in `routers`.
/// `accept_ra` need not be restored, because without forwarding the values 1 and 2 mean the same.
pub(crate) fn stop_forwarding_ipv6<'a>(
    interfaces: impl Iterator<Item = &'a str>,
    routers: &BTreeSet<String>,
) -> Result<(), NetworkError> {
    let set =
        |interface: &str, name, value| ignore_missing(write_setting(setting_path("ipv6", interface, name), value));
    let forced: Vec<&str> = interfaces.filter(|name| is_forced_ipv6(name)).collect();
    set("all", "forwarding", "0")?;
    forced.into_iter().try_for_each(|interface| set(interface, "force_forwarding", "1"))?;
    routers.iter().try_for_each(|interface| set(interface, "forwarding", "1"))
}

/// Applies [`INTERFACE_SETTINGS`] to an existing interface.
pub(crate) fn harden_interface(interface: &str) -> Result<(), NetworkError> {
    INTERFACE_SETTINGS.iter().try_for_each(|(family, name, value)| {
        ignore_missing(write_setting(setting_path(family, interface, name), value))
    })
}

/// Ignores the error for a missing file. Some settings do not exist in a kernel without IPv6, and
/// the settings of an interface disappear when the interface is removed.
fn ignore_missing(result: Result<(), NetworkError>) -> Result<(), NetworkError> {
    match result {
        Err(NetworkError::Setting { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Returns whether an interface forwards packets. The special name `all` means the whole machine,
/// and `default` means new interfaces. Returns `None` if the interface is gone.
pub(crate) fn is_forwarding(interface: &str) -> Option<bool> {
    is_on("ipv4", interface, "forwarding")
}

/// Enables or disables forwarding for an interface.
pub(crate) fn set_forwarding(interface: &str, on: bool) -> Result<(), NetworkError> {
    ignore_missing(write_setting(setting_path("ipv4", interface, "forwarding"), if on { "1" } else { "0" }))
}

/// Writes a setting only if its current value is different, because each write takes a global
/// kernel lock.
fn write_setting(path: PathBuf, wanted: &str) -> Result<(), NetworkError> {
    let result = match fs::read(&path) {
        Ok(value) if value.trim_ascii() == wanted.as_bytes() => return Ok(()),
        Ok(_) => fs::write(&path, wanted),
        Err(error) => Err(error),
    };
    result.map_err(|source| NetworkError::Setting { path, source })
}
