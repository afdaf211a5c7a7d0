//! Checks and sorts the mounts that a user has requested. Refuses mount targets that would weaken
//! the protection of the container.

use std::path::Path;

use skep_common::path::clean_path;

use super::{mounts, tmpfs};
use crate::container::{Mount, MountSource};

/// Maximum length of a path in bytes. *Source:* `PATH_MAX` in `linux/limits.h`.
const PATH_MAX: usize = 4095;

/// Files in `/proc` that may be replaced by a mount. A filesystem such as lxcfs uses these files to
/// show the limits of the container. *Source:* runc.
const REPLACEABLE: [&str; 11] = [
    "/proc/cpuinfo",
    "/proc/diskstats",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/net/dev",
    "/proc/slabinfo",
    "/proc/stat",
    "/proc/swaps",
    "/proc/sys/crypto/fips_enabled",
    "/proc/sys/kernel/ns_last_pid",
    "/proc/uptime",
];

/// Checks the mounts of a container and returns them in the order in which they must be attached:
/// outer directories before inner ones.
///
/// # Errors
/// Returns the target of the first invalid mount, and why this mount is invalid.
pub fn plan(mounts: &[Mount]) -> Result<Vec<Mount>, (String, String)> {
    let mut planned: Vec<Mount> = Vec::with_capacity(mounts.len());
    for mount in mounts {
        let target = clean_path(&mount.target);
        let is_duplicate = planned.iter().any(|other| other.target == target);
        let problem = if is_duplicate { Some("another mount has the same path".to_owned()) } else { problem(mount) };
        if let Some(problem) = problem {
            return Err((mount.target.clone(), problem));
        }
        planned.push(Mount { target, ..mount.clone() });
    }
    planned.sort_by_key(|mount| mount.target.matches('/').count());
    Ok(planned)
}

fn problem(mount: &Mount) -> Option<String> {
    let is_path = |text: &str| text.len() <= PATH_MAX && !text.contains('\0');
    let is_subpath = |text: &String| is_path(text) && !text.starts_with('/');
    if !mount.target.starts_with('/') || !is_path(&mount.target) {
        return Some("the path must be absolute and valid".to_owned());
    }
    if clean_path(&mount.target) == "/" {
        return Some("a mount cannot replace the root of the container".to_owned());
    }
    match &mount.source {
        MountSource::Path { path, .. } if !path.is_absolute() => {
            Some(format!("the path {} on the machine must be absolute", path.display()))
        }
        MountSource::Path { subpath, .. } | MountSource::Layers { subpath, .. } if !is_subpath(subpath) => {
            Some(format!("the path {subpath:?} in the source must be relative"))
        }
        MountSource::Layers { layers, .. } if layers.is_empty() => Some("the image has no layers".to_owned()),
        MountSource::Tmpfs { options } => {
            tmpfs::parse(options).err().map(|option| format!("a tmpfs has no option {option:?}"))
        }
        _ => None,
    }
}

/// Returns whether `path` is the target of a mount, or below such a target.
#[must_use]
pub fn is_covered(mounts: &[Mount], path: &str) -> bool {
    mounts.iter().any(|mount| Path::new(&clean_path(path)).starts_with(clean_path(&mount.target)))
}

/// Returns why a mount is not allowed at a path, or `None` if it is allowed. `target` is the path
/// from the user, and the argument `real` is that path with all symlinks resolved. `is_proc` is
/// true if the source is the root of a `/proc` filesystem.
///
/// Without this check, a link in the image could redirect a volume to `/proc`. The program could
/// then replace files that the runtime and other programs trust. *Source:* CVE-2019-16884,
/// CVE-2019-19921.
#[must_use]
pub fn refusal(target: &str, real: &str, is_proc: bool) -> Option<String> {
    let is_in = |dir: &str| Path::new(real).starts_with(dir);
    let is_allowed = match real {
        "/" => false,
        "/proc" => is_proc && target == real,
        _ if is_in("/proc") => REPLACEABLE.contains(&real),
        _ if is_in("/dev/shm") => true,
        _ if is_in("/dev") || is_in("/sys") => target == real,
        _ => true,
    };
    (!is_allowed).then(|| match target == real {
        true => "this path is protected".to_owned(),
        false => format!("the path leads to {real}, which is protected"),
    })
}

/// Returns the steps that protect the sensitive paths at or below `real`, the resolved target of a
/// user's mount. The user's mount hides the earlier protection, so the caller must run these steps
/// again after attaching the mount.
#[must_use]
pub(crate) fn protection_steps(real: &str) -> Vec<super::RootStep> {
    mounts::protection().into_iter().filter(|(at, _)| Path::new(at).starts_with(real)).map(|(_, step)| step).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::{MountAccess, Propagation};
    use crate::rootfs::RootStep;

    fn mount(target: &str, source: MountSource) -> Mount {
        Mount { target: target.to_owned(), source, access: MountAccess::Writable, propagation: Propagation::Private }
    }

    fn bind(target: &str) -> Mount {
        mount(target, MountSource::Path { path: "/srv".into(), subpath: String::new(), recursive: true })
    }

    #[test]
    fn outer_directories_are_mounted_before_inner_directories() {
        let mounts = ["/a/b/c", "/a//b/", "/z", "/a/./b/../d"].map(bind);
        let targets: Vec<String> = plan(&mounts).unwrap().into_iter().map(|m| m.target).collect();
        assert_eq!(targets, ["/z", "/a/b", "/a/d", "/a/b/c"]);
    }

    #[test]
    fn invalid_mounts_are_refused() {
        let relative = MountSource::Path { path: "srv".into(), subpath: String::new(), recursive: true };
        let subpath = MountSource::Path { path: "/srv".into(), subpath: "/x".to_owned(), recursive: true };
        let cases = [
            (vec![bind("data")], "must be absolute"),
            (vec![bind("/x\0")], "must be absolute"),
            (vec![bind(&"/x".repeat(4_000))], "must be absolute"),
            (vec![bind("/x/..")], "cannot replace the root"),
            (vec![bind("/x"), bind("/y/../x/")], "another mount"),
            (vec![mount("/x", relative)], "must be absolute"),
            (vec![mount("/x", subpath)], "must be relative"),
            (vec![mount("/x", MountSource::Tmpfs { options: "fly".to_owned() })], "no option \"fly\""),
            (vec![mount("/x", MountSource::Layers { layers: Vec::new(), subpath: String::new() })], "no layers"),
        ];
        for (mounts, expected) in cases {
            let (_, reason) = plan(&mounts).unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        }
    }

    #[test]
    fn symlink_cannot_redirect_a_mount_to_a_protected_path() {
        let cases = [
            ("/data", "/srv/data", false, true),
            ("/data", "/proc", false, false),
            ("/data", "/proc/sys", false, false),
            ("/data", "/dev", false, false),
            ("/data", "/sys/fs/cgroup", false, false),
            ("/data", "/", false, false),
            ("/run/shm", "/dev/shm", false, true),
            ("/dev", "/dev", false, true),
            ("/sys/fs/cgroup", "/sys/fs/cgroup", false, true),
            ("/proc", "/proc", false, false),
            ("/proc", "/proc", true, true),
            ("/data", "/proc", true, false),
            ("/proc/sys", "/proc/sys", false, false),
            ("/proc/uptime", "/proc/uptime", false, true),
            ("/processes", "/processes", false, true),
        ];
        for (target, real, is_proc, allowed) in cases {
            assert_eq!(refusal(target, real, is_proc).is_none(), allowed, "{target} at {real}");
        }
    }

    #[test]
    fn mount_covers_all_paths_below_its_target() {
        let mounts = [bind("/var/lib/")];
        assert!(is_covered(&mounts, "/var/lib") && is_covered(&mounts, "/var/lib/db"));
        assert!(!is_covered(&mounts, "/var") && !is_covered(&mounts, "/var/library"));
    }

    #[test]
    fn mounting_proc_or_sys_does_not_expose_sensitive_paths() {
        assert!(protection_steps("/sys").contains(&RootStep::Mask { at: "/sys/firmware" }));
        assert!(protection_steps("/proc").contains(&RootStep::ReadonlyPath { at: "/proc/sys" }));
        assert!(protection_steps("/srv").is_empty());
    }
}
