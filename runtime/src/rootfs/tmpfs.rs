//! Parses the options of a tmpfs mount in a container.

use rustix::mount::MountFlags;

/// Options of a tmpfs mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TmpfsOptions {
    /// Flags of the mount.
    pub flags: MountFlags,
    /// Other options, separated by commas.
    pub data: String,
    /// Whether the options contain the mode of the root directory.
    pub has_mode: bool,
}

/// Default flags of a tmpfs mount. Mount options can remove these flags. *Source:* Docker.
const DEFAULT: MountFlags = MountFlags::NOEXEC.union(MountFlags::NOSUID).union(MountFlags::NODEV);

/// Names of the options that need a value. *Source:* tmpfs(5), Docker.
const WITH_VALUE: [&str; 7] = ["size", "mode", "uid", "gid", "nr_inodes", "nr_blocks", "mpol"];

/// Parses options such as `size=64m,mode=1777,exec`. If two options contradict each other, the
/// later option wins.
///
/// # Errors
/// Returns the first unknown option.
pub fn parse(text: &str) -> Result<TmpfsOptions, String> {
    let mut options = TmpfsOptions { flags: DEFAULT, data: String::new(), has_mode: false };
    let mut values: Vec<(&str, &str)> = Vec::new();
    for option in text.split(',').filter(|option| !option.is_empty()) {
        match (flag(option), option.split_once('=')) {
            (Some((flag, is_set)), _) => options.flags.set(flag, is_set),
            (None, Some((name, value))) if WITH_VALUE.contains(&name) => {
                values.retain(|(known, _)| *known != name);
                values.push((name, value));
            }
            _ => return Err(option.to_owned()),
        }
    }
    options.has_mode = values.iter().any(|(name, _)| *name == "mode");
    options.data = values.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(",");
    Ok(options)
}

/// Translates an option such as `ro` to a mount flag. Also returns whether the option sets or
/// clears this flag. Returns `None` for options that change no flag.
fn flag(option: &str) -> Option<(MountFlags, bool)> {
    Some(match option {
        // A tmpfs mount always has private propagation.
        "defaults" | "private" | "rprivate" => (MountFlags::empty(), true),
        "ro" => (MountFlags::RDONLY, true),
        "rw" => (MountFlags::RDONLY, false),
        "noexec" => (MountFlags::NOEXEC, true),
        "exec" => (MountFlags::NOEXEC, false),
        "nosuid" => (MountFlags::NOSUID, true),
        "suid" => (MountFlags::NOSUID, false),
        "nodev" => (MountFlags::NODEV, true),
        "dev" => (MountFlags::NODEV, false),
        "sync" => (MountFlags::SYNCHRONOUS, true),
        "async" => (MountFlags::SYNCHRONOUS, false),
        "dirsync" => (MountFlags::DIRSYNC, true),
        "noatime" => (MountFlags::NOATIME, true),
        "atime" => (MountFlags::NOATIME, false),
        "nodiratime" => (MountFlags::NODIRATIME, true),
        "diratime" => (MountFlags::NODIRATIME, false),
        "relatime" => (MountFlags::RELATIME, true),
        "norelatime" => (MountFlags::RELATIME, false),
        "strictatime" => (MountFlags::STRICTATIME, true),
        "nostrictatime" => (MountFlags::STRICTATIME, false),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_tmpfs_option_overrides_an_earlier_option() {
        let options = parse("exec,size=1m,ro,,size=64m,rw,mode=700,defaults").unwrap();
        assert_eq!(options.flags, MountFlags::NOSUID | MountFlags::NODEV);
        assert_eq!((options.data.as_str(), options.has_mode), ("size=64m,mode=700", true));
        assert_eq!(parse("").unwrap(), TmpfsOptions { flags: DEFAULT, data: String::new(), has_mode: false });
    }

    #[test]
    fn unknown_tmpfs_option_is_refused() {
        for text in ["bind", "remount", "size", "huge=always", "shared", "exec ", "=1"] {
            assert_eq!(parse(&format!("ro,{text}")), Err(text.to_owned()));
        }
    }
}
