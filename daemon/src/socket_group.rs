//! Gives a group of users access to the sockets. Each member can control the whole machine.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use anyhow::Context;
use clap::Args;

/// Without `--group`, the members of this group may use the Docker API, as with Docker.
const DOCKER_GROUP: &str = "docker";

/// Mode of a run directory in which a group can reach the sockets.
const SHARED_DIR: u32 = 0o710;

/// The option for the group of the sockets.
#[derive(Args, Clone, Debug)]
pub(crate) struct GroupOptions {
    /// Group whose members may use both sockets, which gives them root's rights; a name must be in
    /// /etc/group (default: docker, for the Docker socket only)
    #[arg(short = 'G', long, value_name = "NAME|GID")]
    group: Option<String>,
}

/// The ids of the groups that may use each socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SocketGroups {
    pub(crate) main: Option<u32>,
    pub(crate) docker: Option<u32>,
}

impl GroupOptions {
    /// Looks the group up in `/etc/group`. The C library is not asked, because it would load modules
    /// that crash a static binary.
    pub(crate) fn read(&self) -> anyhow::Result<SocketGroups> {
        self.find(&String::from_utf8_lossy(&fs::read("/etc/group").unwrap_or_default()))
    }

    fn find(&self, groups: &str) -> anyhow::Result<SocketGroups> {
        let name = match self.group.as_deref() {
            None => return Ok(SocketGroups { main: None, docker: group_id(groups, DOCKER_GROUP) }),
            Some("") => return Ok(SocketGroups::default()),
            Some(name) => name,
        };
        // For `chown`, the highest number means "no change".
        let id = group_id(groups, name).or_else(|| name.parse().ok()).filter(|id| *id != u32::MAX);
        let id = id.with_context(|| {
            format!("use the group {name:?}: it is not in /etc/group; create it with groupadd, or give its number")
        })?;
        Ok(SocketGroups { main: Some(id), docker: Some(id) })
    }
}

fn group_id(groups: &str, name: &str) -> Option<u32> {
    let mut lines = groups.lines().map(|line| line.split(':').collect::<Vec<_>>());
    lines.find(|fields| fields.first() == Some(&name))?.get(2)?.parse().ok()
}

/// Lets root and `group` use a socket, and no group that a previous daemon has admitted.
pub(crate) fn admit_to_socket(socket: &Path, group: Option<u32>) -> anyhow::Result<()> {
    set_access(socket, group, if group.is_some() { 0o660 } else { 0o600 })
}

/// Lets `group` reach the sockets in the run directory. Changes only a private directory, because
/// another one may be shared with other programs.
pub(crate) fn admit_to_dir(run_dir: &Path, group: Option<u32>) -> anyhow::Result<()> {
    let mode = fs::metadata(run_dir).with_context(|| format!("open {}", run_dir.display()))?.mode() & 0o7777;
    match (mode, group) {
        (0o700 | SHARED_DIR, Some(_)) => set_access(run_dir, group, SHARED_DIR),
        (SHARED_DIR, None) => set_access(run_dir, None, 0o700),
        _ => Ok(()),
    }
}

fn set_access(path: &Path, group: Option<u32>, mode: u32) -> anyhow::Result<()> {
    chown(path, None, Some(group.unwrap_or(0)))
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
        .with_context(|| format!("set the group of {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_a_name_from_the_group_file_or_a_number() {
        let file = "root:x:0:\ndocker-old:x:7:\ndocker:x:998:ann,bob\nops:x:50:\n";
        let find = |group: Option<&str>, file| {
            let found = GroupOptions { group: group.map(str::to_owned) }.find(file);
            found.ok().map(|groups| (groups.main, groups.docker))
        };
        assert_eq!(find(None, file), Some((None, Some(998))));
        assert_eq!(find(None, "root:x:0:\n"), Some((None, None)));
        assert_eq!(find(Some(""), file), Some((None, None)));
        assert_eq!(find(Some("ops"), file), Some((Some(50), Some(50))));
        assert_eq!(find(Some("1234"), file), Some((Some(1234), Some(1234))));
        assert_eq!(["dock", "-1", "4294967295"].map(|name| find(Some(name), file)), [None; 3]);
    }
}
