//! The files of a swarm on this machine: the settings, the keys, and the manager's state.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use skep_agent::identity;
use skep_agent::vault::Vault;
use skep_common::disk::if_exists;
use skep_manager::raft::sibling_dirs;
use skep_proto::model::FeatureLevel;

use super::pending_join::JoinStore;
use crate::data_dir::{self, SwarmFile};

/// Access to the files of a swarm. All clones use the same vault.
#[derive(Clone, Debug)]
pub(super) struct SwarmFiles {
    pub vault: Vault,
    pub pending_join: JoinStore,
    /// The newest feature level that a manager may write to these files.
    pub newest_level: FeatureLevel,
}

impl SwarmFiles {
    pub(super) fn state_dir(&self) -> PathBuf {
        self.vault.data_dir().join("manager")
    }

    pub(super) fn write_swarm(&self, swarm: &SwarmFile) -> anyhow::Result<()> {
        data_dir::write_swarm(self.vault.data_dir(), swarm)
    }

    /// Writes `swarm.json`. An error is only logged, because the next change of the settings writes
    /// the whole file again.
    pub(super) fn store_swarm_file(&self, swarm: &SwarmFile) {
        if let Err(error) = self.write_swarm(swarm) {
            tracing::error!(error = %format!("{error:#}"), "this node's swarm settings could not be stored");
        }
    }

    /// Removes the manager's copy of the cluster state.
    pub(super) async fn remove_state(&self) -> anyhow::Result<()> {
        let dir = self.state_dir();
        tokio::task::spawn_blocking(move || remove_dir(&dir)).await?
    }

    /// Removes the manager's copy of the cluster state and all archived copies.
    pub(super) async fn remove_all_states(&self) -> anyhow::Result<()> {
        let dir = self.state_dir();
        let removing = move || sibling_dirs(&dir).iter().chain([&dir]).try_for_each(|dir| remove_dir(dir));
        tokio::task::spawn_blocking(removing).await?
    }

    /// Removes all files but those of an unfinished join. `swarm.json` is removed last.
    pub(super) async fn remove_node(&self) -> anyhow::Result<()> {
        let dir = self.vault.data_dir();
        self.remove_all_states().await?;
        remove_dir(&dir.join("agent"))?;
        identity::disk::remove(dir)?;
        self.vault.remove()?;
        data_dir::remove_swarm(dir)
    }
}

fn remove_dir(dir: &Path) -> anyhow::Result<()> {
    if_exists(fs::remove_dir_all(dir)).map(drop).with_context(|| format!("remove {}", dir.display()))
}
