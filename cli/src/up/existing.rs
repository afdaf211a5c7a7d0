//! Finds the daemon and the files that existed on this machine before `skep up`. They belong to the
//! user, so the commands `up` and `down` change them only if the user asks for it.

use std::fs;
use std::path::Path;

use anyhow::{anyhow, bail};
use serde::{Deserialize, Serialize};
use skep_daemon::data_dir;

/// State of the directories before `skep up` ran.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExistingNode {
    /// Whether a daemon was already running before `skep up`. That daemon was not part of a swarm.
    pub daemon: bool,
    /// Whether the data directory contained files, for example the images of a daemon.
    pub data: bool,
}

impl ExistingNode {
    /// Checks the directories before `up` creates anything.
    ///
    /// # Errors
    /// If the machine is part of a swarm, or if a daemon already runs and `count` is more than one.
    pub(super) fn find(data_dir: &Path, count: u8) -> anyhow::Result<Self> {
        if let Some(swarm) = data_dir::read_swarm(data_dir)? {
            bail!(
                "bring up a swarm: this machine is {} of one already, which `skep up` did not create; use `skep service create` there, or give \
                 `skep up` its own --data-dir, --run-dir and --cgroup-parent",
                role(swarm.manager)
            );
        }
        let daemon = data_dir::lock_holder(data_dir);
        if let Some(pid) = daemon.filter(|_| count > 1) {
            bail!(
                "bring up {count} nodes: a daemon that `skep up` did not start (process {pid}) uses {}; stop it first, or give `skep up` its own \
                 --data-dir, --run-dir and --cgroup-parent",
                data_dir.display()
            );
        }
        Ok(Self { daemon: daemon.is_some(), data: daemon.is_some() || has_files(data_dir) })
    }
}

/// Returns the error for an attempt to run `skep down` on a node that `skep up` did not create.
/// Returns `None` if the machine has no node.
pub(super) fn refusal(data_dir: &Path, run_dir: &Path) -> Option<anyhow::Error> {
    if !has_files(data_dir) && !has_files(run_dir) {
        return None;
    }
    let daemon = data_dir::lock_holder(data_dir).map(|pid| format!(", whose daemon is process {pid}"));
    let link = if daemon.is_some() { " and" } else { "," };
    let swarm = data_dir::read_swarm(data_dir)
        .ok()
        .flatten()
        .map(|swarm| format!("{link} which is {} of a swarm", role(swarm.manager)));
    let node = format!("{}{}", daemon.unwrap_or_default(), swarm.unwrap_or_default());
    Some(anyhow!(
        "bring the swarm down: `skep up` did not create the node in {}{node}, so nothing was changed; use `skep swarm leave` to leave its swarm, or \
         `skep down --force` to remove the node with its images and its copy of the swarm's state",
        data_dir.display()
    ))
}

/// Fails if a node has named volumes, because removing the node would delete their data. Ignores
/// anonymous volumes, because each of them belongs to one container.
pub(super) fn check_volumes<'a>(data_dirs: impl Iterator<Item = &'a Path>) -> anyhow::Result<()> {
    let dirs = data_dirs.filter_map(|dir| fs::read_dir(dir.join("volumes")).ok());
    let names = dirs.flatten().flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let is_anonymous = |name: &String| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let names: Vec<String> = names.filter(|name| !name.starts_with('.') && !is_anonymous(name)).collect();
    if names.is_empty() {
        return Ok(());
    }
    bail!(
        "bring the swarm down: this would delete the data in the volumes {}; save what you need, then add --volumes",
        names.join(", ")
    )
}

fn role(manager: bool) -> &'static str {
    if manager { "a manager" } else { "a worker" }
}

fn has_files(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}

#[cfg(test)]
mod tests {
    use skep_daemon::data_dir::{SWARM_FORMAT, SwarmFile, lock, write_swarm};

    use super::*;

    #[test]
    fn down_command_needs_a_flag_to_delete_named_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let check = || check_volumes([dir.path()].into_iter());
        fs::create_dir_all(dir.path().join("volumes").join("0a".repeat(32))).unwrap();
        check().unwrap();
        fs::create_dir(dir.path().join("volumes/shop")).unwrap();
        assert!(check().unwrap_err().to_string().contains("the volumes shop;"));
    }

    #[test]
    fn up_command_detects_an_existing_node() {
        let (data, run) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (data, run) = (data.path(), run.path());
        assert!(refusal(data, run).is_none());
        assert_eq!(ExistingNode::find(data, 3).unwrap(), ExistingNode::default());
        let daemon = lock(data).unwrap();
        assert_eq!(ExistingNode::find(data, 1).unwrap(), ExistingNode { daemon: true, data: true });
        assert!(ExistingNode::find(data, 3).unwrap_err().to_string().contains("did not start"));
        let text = refusal(data, run).unwrap().to_string();
        assert!(text.contains(&format!("process {}", std::process::id())) && text.contains("--force"), "{text}");
        drop(daemon);
        assert_eq!(ExistingNode::find(data, 3).unwrap(), ExistingNode { daemon: false, data: true });
        let address = "10.0.0.1:2377".to_owned();
        let (listen, advertise, managers) = (address.clone(), address, Vec::new());
        write_swarm(
            data,
            &SwarmFile {
                format: SWARM_FORMAT,
                manager: true,
                listen,
                advertise,
                managers,
                data_path: None,
                election_ms: None,
            },
        )
        .unwrap();
        assert!(ExistingNode::find(data, 1).unwrap_err().to_string().contains("a manager of one already"));
        assert!(refusal(data, run).unwrap().to_string().contains(", which is a manager of a swarm"));
    }
}
