//! Works with the units in `deploy/systemd`.
//!
//! systemd owns the cgroup tree, except the parts that it delegates to a running unit. The daemon's
//! own unit cannot hold the containers, because they outlive it. So a second unit holds them, and
//! stops them at a shutdown. The unit `NAME.service` has the second unit `NAME-containers.service`.
//! *Source:* "Control Group APIs and Delegation" of systemd.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{self, Path};
use std::{env, fs, io};

use anyhow::Context;
use skep_runtime::cgroup::DEFAULT_PARENT;

use crate::options::DaemonOptions;

/// Tells the containers' unit which node it must stop at a shutdown. Returns the cgroup parent: a
/// group in this unit, unless the unit does not run or the operator has chosen a parent.
///
/// # Errors
/// If the chosen parent is invalid, or if the unit's directory cannot be written.
pub(crate) fn use_containers_unit(options: &DaemonOptions) -> anyhow::Result<String> {
    let chosen = options.checked_cgroup_parent()?;
    // Other processes can be in the cgroup of a unit, too. Only the daemon gets this variable.
    let memberships = env::var_os("NOTIFY_SOCKET").and_then(|_| fs::read_to_string("/proc/self/cgroup").ok());
    let Some((slice, unit)) = memberships.as_deref().and_then(containers_unit) else { return Ok(chosen) };
    // The unit's `RuntimeDirectory` exists as long as the unit runs.
    let unit_dir = Path::new("/run").join(&unit);
    if !unit_dir.is_dir() {
        tracing::warn!("{unit}.service does not run, so a shutdown does not wait for the containers");
        return Ok(chosen);
    }
    for (name, dir) in [("data", &options.data_dir), ("run", &options.run_dir)] {
        let link = unit_dir.join(name);
        let _ = fs::remove_file(&link);
        let linked = path::absolute(dir).and_then(|dir| symlink(dir, &link));
        linked.with_context(|| format!("create {}", link.display()))?;
    }
    // systemd writes the settings of the unit's own group, so the parent is a group below it.
    Ok(if chosen == DEFAULT_PARENT { format!("{slice}{unit}.service/containers") } else { chosen })
}

/// Returns the cgroup of the daemon's slice with a final slash, and the name of the containers'
/// unit without `.service`. `memberships` is the text of `/proc/self/cgroup`.
fn containers_unit(memberships: &str) -> Option<(&str, String)> {
    let own =
        memberships.lines().find_map(|line| line.strip_prefix("0::/").or(line.split(":name=systemd:/").nth(1)))?;
    let (slice, name) = own.strip_suffix(".service")?.split_at(own.rfind('/').map_or(0, |slash| slash + 1));
    Some((slice, format!("{name}-containers")))
}

/// Tells systemd that the sockets answer, so that it starts the units that wait for this one. Does
/// nothing without systemd. *Source:* sd_notify(3).
pub(crate) fn notify_ready() {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else { return };
    let send = || -> io::Result<usize> {
        let address = match socket.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(&socket)?,
        };
        UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)
    };
    if let Err(error) = send() {
        tracing::warn!(%error, "systemd cannot be told that the node is up");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_unit_is_beside_the_unit_of_the_daemon() {
        let cases = [
            ("0::/system.slice/skep.service\n", Some(("system.slice/", "skep-containers"))),
            (
                "4:memory:/\n1:name=systemd:/a.slice/a-b.slice/two.service\n",
                Some(("a.slice/a-b.slice/", "two-containers")),
            ),
            ("0::/skep.service\n", Some(("", "skep-containers"))),
            ("0::/user.slice/user-0.slice/session-1.scope\n", None),
            ("0::/\n", None),
        ];
        for (memberships, expected) in cases {
            assert_eq!(containers_unit(memberships), expected.map(|(slice, unit)| (slice, unit.to_owned())));
        }
    }
}
