//! Interprets the options of the volume driver `local`. They have the same format as the options of
//! mount(8). *Source:* Docker's local driver.

use std::collections::BTreeMap;
use std::net::IpAddr;

use rustix::mount::{MountFlags, MountPropagationFlags};

/// Options of mount(8) that are ignored. Most of them matter only when a machine boots.
const IGNORED: [&str; 7] = ["", "defaults", "auto", "noauto", "nofail", "_netdev", "nouser"];

/// Options that set or clear a generic mount flag. The `bool` is true if the option sets the flag,
/// and false if it clears the flag. *Source:* mount(8), "Filesystem-independent mount options".
const FLAGS: [(&str, MountFlags, bool); 25] = [
    ("ro", MountFlags::RDONLY, true),
    ("rw", MountFlags::RDONLY, false),
    ("nosuid", MountFlags::NOSUID, true),
    ("suid", MountFlags::NOSUID, false),
    ("nodev", MountFlags::NODEV, true),
    ("dev", MountFlags::NODEV, false),
    ("noexec", MountFlags::NOEXEC, true),
    ("exec", MountFlags::NOEXEC, false),
    ("sync", MountFlags::SYNCHRONOUS, true),
    ("async", MountFlags::SYNCHRONOUS, false),
    ("dirsync", MountFlags::DIRSYNC, true),
    ("noatime", MountFlags::NOATIME, true),
    ("atime", MountFlags::NOATIME, false),
    ("nodiratime", MountFlags::NODIRATIME, true),
    ("diratime", MountFlags::NODIRATIME, false),
    ("relatime", MountFlags::RELATIME, true),
    ("norelatime", MountFlags::RELATIME, false),
    ("strictatime", MountFlags::STRICTATIME, true),
    ("nostrictatime", MountFlags::STRICTATIME, false),
    ("lazytime", MountFlags::LAZYTIME, true),
    ("nolazytime", MountFlags::LAZYTIME, false),
    ("silent", MountFlags::SILENT, true),
    ("loud", MountFlags::SILENT, false),
    ("bind", MountFlags::BIND, true),
    ("rbind", MountFlags::BIND.union(MountFlags::REC), true),
];

const PROPAGATIONS: [(&str, MountPropagationFlags); 8] = [
    ("private", MountPropagationFlags::PRIVATE),
    ("rprivate", MountPropagationFlags::PRIVATE.union(MountPropagationFlags::REC)),
    ("shared", MountPropagationFlags::SHARED),
    ("rshared", MountPropagationFlags::SHARED.union(MountPropagationFlags::REC)),
    ("slave", MountPropagationFlags::DOWNSTREAM),
    ("rslave", MountPropagationFlags::DOWNSTREAM.union(MountPropagationFlags::REC)),
    ("unbindable", MountPropagationFlags::UNBINDABLE),
    ("runbindable", MountPropagationFlags::UNBINDABLE.union(MountPropagationFlags::REC)),
];

/// Describes what must be mounted for a volume. Built from the volume's options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct VolumeSource {
    /// Type of the filesystem, for example `nfs`.
    pub(super) filesystem: String,
    /// The device, directory or network share that is mounted.
    pub(super) device: String,
    pub(super) flags: MountFlags,
    pub(super) propagation: Option<MountPropagationFlags>,
    /// Options that the filesystem itself interprets.
    data: Vec<String>,
    /// The file server of a network filesystem.
    pub(super) server: Option<Server>,
}

/// A file server. The kernel cannot resolve host names, so the engine adds the address of the
/// server to the mount options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    /// Name of the mount option for the address, for example `addr`.
    option: &'static str,
    /// Name or address of the server.
    pub(super) host: String,
}

impl VolumeSource {
    /// Returns the options for the filesystem. `address` is the address of the server, if there is
    /// one.
    pub(super) fn data(&self, address: Option<IpAddr>) -> String {
        let server = self.server.iter().zip(address).map(|(server, address)| format!("{}={address}", server.option));
        self.data.iter().cloned().chain(server).collect::<Vec<_>>().join(",")
    }

    /// Returns whether the volume is a bind mount of another directory of this machine.
    pub(super) fn is_bind(&self) -> bool {
        self.flags.contains(MountFlags::BIND)
    }
}

/// Checks the options of a volume. Returns `None` for a volume that is a plain directory.
///
/// # Errors
/// Returns a text for the user that describes the mistake and how to correct it.
pub(super) fn parse(options: &BTreeMap<String, String>) -> Result<Option<VolumeSource>, String> {
    let value = |key: &str| options.get(key).map(String::as_str).unwrap_or_default();
    if let Some(unknown) = options.keys().find(|key| !matches!(key.as_str(), "type" | "device" | "o" | "size")) {
        return Err(format!("invalid option: {unknown:?}; the options are type, device and o"));
    }
    if !value("size").is_empty() {
        return Err("quotas for volumes are not supported; for a tmpfs, use the option o=size=SIZE".to_owned());
    }
    let (filesystem, device) = (value("type"), value("device"));
    match (filesystem.is_empty(), device.is_empty()) {
        (true, true) if value("o").is_empty() => return Ok(None),
        (_, true) => return Err("missing required option: \"device\"".to_owned()),
        (true, false) => return Err("missing required option: \"type\"".to_owned()),
        (false, false) => {}
    }
    if [filesystem, device, value("o")].iter().any(|text| text.contains('\0')) {
        return Err("an option has a zero byte".to_owned());
    }
    let mut source = VolumeSource {
        filesystem: filesystem.to_owned(),
        device: device.to_owned(),
        flags: MountFlags::empty(),
        propagation: None,
        data: Vec::new(),
        server: None,
    };
    value("o").split(',').try_for_each(|option| add_option(&mut source, option))?;
    if filesystem == "none" && !source.is_bind() {
        return Err("the type none needs the option o=bind".to_owned());
    }
    if source.is_bind() && !device.starts_with('/') {
        return Err(format!("the device {device:?} must be an absolute path"));
    }
    add_server(&mut source);
    Ok(Some(source))
}

fn add_option(source: &mut VolumeSource, option: &str) -> Result<(), String> {
    if IGNORED.contains(&option) || option.starts_with("x-") {
        return Ok(());
    }
    if option == "remount" {
        return Err("a volume cannot have the option remount".to_owned());
    }
    if let Some((_, flag, is_set)) = FLAGS.iter().find(|(name, ..)| *name == option) {
        source.flags.set(*flag, *is_set);
    } else if let Some((_, propagation)) = PROPAGATIONS.iter().find(|(name, _)| *name == option) {
        source.propagation = Some(*propagation);
    } else {
        source.data.push(option.to_owned());
    }
    Ok(())
}

/// Sets `source.server` for a network filesystem. The server name comes from an option such as
/// `addr=HOST`, or else from the device, such as `HOST:/PATH`. mount(8) leaves this step to helper
/// programs, but the engine does not use them.
fn add_server(source: &mut VolumeSource) {
    let (names, option, host): (&[&str], _, _) = match source.filesystem.as_str() {
        "nfs" | "nfs4" => (&["addr="], "addr", nfs_host(&source.device)),
        "cifs" | "smb3" => (&["addr=", "ip="], "ip", cifs_host(&source.device)),
        _ => return,
    };
    let is_server = |text: &String| names.iter().any(|name| text.starts_with(name));
    let named = source.data.iter().position(is_server).map(|at| source.data.remove(at));
    let host = named.as_deref().and_then(|option| option.split_once('=')).map_or(host, |(_, host)| host.to_owned());
    source.server = Some(Server { option, host }).filter(|server| !server.host.is_empty());
}

/// Returns the host of `HOST:/PATH` or `[ADDRESS]:/PATH`.
fn nfs_host(device: &str) -> String {
    let host = device.split_once(":/").map_or("", |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']').to_owned()
}

/// Returns the host of `//HOST/SHARE`.
fn cifs_host(device: &str) -> String {
    let path = device.trim_start_matches("//").trim_start_matches("\\\\");
    path.split(['/', '\\']).next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(filesystem: &str, device: &str, o: &str) -> Result<Option<VolumeSource>, String> {
        let options = [("type", filesystem), ("device", device), ("o", o)];
        parse(&options.map(|(key, value)| (key.to_owned(), value.to_owned())).into())
    }

    #[test]
    fn volume_without_options_is_a_directory() {
        assert_eq!(parse(&BTreeMap::new()), Ok(None));
        assert_eq!(parsed("", "", ""), Ok(None));
    }

    #[test]
    fn mount_flags_are_separated_from_filesystem_options() {
        let source = parsed("tmpfs", "tmpfs", "size=1m,ro,nodev,uid=1000,rw,rshared,nofail,x-a=b").unwrap().unwrap();
        assert_eq!((source.flags, source.data(None).as_str()), (MountFlags::NODEV, "size=1m,uid=1000"));
        assert_eq!(source.propagation, Some(MountPropagationFlags::SHARED | MountPropagationFlags::REC));
        let bind = parsed("none", "/srv", "rbind,ro").unwrap().unwrap();
        assert!(bind.is_bind() && bind.flags.contains(MountFlags::REC | MountFlags::RDONLY));
    }

    #[test]
    fn ip_address_of_an_nfs_or_cifs_server_is_added_to_the_mount_options() {
        let address = Some("10.0.0.1".parse().unwrap());
        let table = [
            ("nfs", ":/x", "addr=files,nolock,rw", "files", "nolock,addr=10.0.0.1"),
            ("nfs4", "files.example:/x", "vers=4.2", "files.example", "vers=4.2,addr=10.0.0.1"),
            ("nfs", "[fe80::1]:/x", "", "fe80::1", "addr=10.0.0.1"),
            ("cifs", "//files/share", "username=a,password=b", "files", "username=a,password=b,ip=10.0.0.1"),
            ("cifs", "//files/share", "addr=other", "other", "ip=10.0.0.1"),
        ];
        for (filesystem, device, o, host, data) in table {
            let source = parsed(filesystem, device, o).unwrap().unwrap();
            assert_eq!(source.server.as_ref().map(|server| server.host.as_str()), Some(host), "{device} {o}");
            assert_eq!(source.data(address), data);
        }
        assert_eq!(parsed("ext4", "/dev/sdb1", "").unwrap().unwrap().server, None);
    }

    #[test]
    fn invalid_options_are_refused() {
        for (filesystem, device, o, reason) in [
            ("tmpfs", "", "", "\"device\""),
            ("", "/dev/sda", "", "\"type\""),
            ("", "", "size=1m", "\"device\""),
            ("none", "/srv", "", "o=bind"),
            ("none", "srv", "bind", "absolute"),
            ("ext4", "/dev/sda", "remount", "remount"),
            ("ext4", "/dev/sda\0", "", "zero byte"),
        ] {
            let error = parsed(filesystem, device, o).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
        for key in ["size", "quota"] {
            parse(&BTreeMap::from([(key.to_owned(), "1m".to_owned())])).unwrap_err();
        }
    }
}
