//! Tells the folders of a machine from those of applications. A restore replaces a whole folder, so it must
//! never get one of the machine.
//!
//! *Source:* the Filesystem Hierarchy Standard.

use std::path::Path;

use super::data::{is_system_path, is_temporary};

/// The folders of the system and of container engines. The folders above them belong to the machine, too.
const MACHINE_FOLDERS: &str = "/bin /boot /lib /lib32 /lib64 /nix /sbin /snap /tmp/.X11-unix \
    /etc/ca-certificates /etc/docker /etc/pki /etc/skep /etc/ssh /etc/ssl/certs /etc/systemd \
    /usr/bin /usr/include /usr/lib /usr/lib64 /usr/libexec /usr/local/bin /usr/local/lib /usr/local/sbin /usr/sbin \
    /usr/share/ca-certificates /usr/share/fonts /usr/share/zoneinfo \
    /var/lib/apt /var/lib/cni /var/lib/containerd /var/lib/containers /var/lib/dbus /var/lib/docker /var/lib/dpkg \
    /var/lib/kubelet /var/lib/rpm /var/lib/skep /var/lib/systemd /var/snap/docker";

/// The files in these folders have no lasting value.
const SCRATCH_FOLDERS: [&str; 3] = ["/var/cache", "/var/lock", "/var/log"];

/// The machine and applications both keep files anywhere below these folders.
const MIXED_TREES: [&str; 3] = ["/etc", "/usr", "/var/spool"];

/// These folders hold the folders of many programs or people.
const COMMON_PARENTS: [&str; 8] = ["/home", "/media", "/mnt", "/opt", "/root", "/srv", "/var/opt", "/var/snap"];

/// The owner of the files at a host path, as far as the path tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostPathKind {
    /// A part of the system or of a container engine, or a socket.
    Machine,
    /// Logs, caches and temporary files.
    Scratch,
    /// It may hold data, but also the files of the machine or of a person, as a home directory does.
    Mixed,
    /// A folder or file for one application.
    Application,
}

impl HostPathKind {
    /// Returns the kind of a clean, absolute path.
    #[must_use]
    pub fn of(path: &Path) -> Self {
        let is_below = |folders: &[&str]| folders.iter().any(|it| path.starts_with(it));
        let overlaps = |folder: &str| path.starts_with(folder) || Path::new(folder).starts_with(path);
        let is_socket = path.extension().is_some_and(|it| it == "sock");
        let is_home = path.parent() == Some(Path::new("/home"));
        let is_in_home = is_below(&["/home", "/root"]);
        let is_personal = is_in_home && path.iter().any(|part| part.as_encoded_bytes().starts_with(b"."));
        if is_socket || is_system_path(path) || MACHINE_FOLDERS.split(' ').any(overlaps) {
            Self::Machine
        } else if is_temporary(path) || is_below(&SCRATCH_FOLDERS) {
            Self::Scratch
        } else if is_home || is_personal || is_below(&MIXED_TREES) || COMMON_PARENTS.map(Path::new).contains(&path) {
            Self::Mixed
        } else {
            Self::Application
        }
    }
}

#[cfg(test)]
mod tests {
    use super::HostPathKind::{Application, Machine, Mixed, Scratch};
    use super::*;

    #[test]
    fn path_tells_the_owner_of_its_files() {
        for (paths, expected) in [
            ("/ /etc /usr /var /var/lib /tmp /proc /sys/fs/cgroup /etc/localtime /lib/modules /etc/ssl/certs", Machine),
            ("/var/run/docker.sock /home/ann/.docker/docker.sock /var/lib/docker/volumes /usr/bin/docker", Machine),
            ("/var/log /var/log/nginx /var/tmp /var/cache/apt", Scratch),
            (
                "/srv /mnt /home /home/ann /root /root/.ssh /home/ann/.config/app /etc/letsencrypt /var/spool/cron",
                Mixed,
            ),
            ("/srv/gitea /data /opt/app/db.sqlite /home/ann/shop/up /var/lib/gitea /var/www /library", Application),
        ] {
            for path in paths.split(' ') {
                assert_eq!(HostPathKind::of(Path::new(path)), expected, "{path}");
            }
        }
    }
}
