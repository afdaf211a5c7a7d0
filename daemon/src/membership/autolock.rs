//! Autolock: keeps the keys of a manager encrypted, so that the manager needs the unlock key after
//! a restart.
//!
//! Autolock protects the node's TLS key, the key of the Raft log, and the key of the agent's task
//! list. The vault (`skep_agent::vault`) contains the key that encrypts these three keys. Whenever
//! the cluster object changes, a manager encrypts or decrypts its key files to match the current
//! autolock setting. So startup, leader changes and long downtimes need no special handling.
//!
//! A locked node runs neither the manager nor the agent, because it cannot authenticate without its
//! TLS key. The containers continue to run. Their shims write the logs and the exit codes to files.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use skep_agent::identity::{self, Identity};
use skep_agent::vault::disk::list_key;
use skep_manager::raft;
use skep_manager::run::Manager;
use skep_manager::store::{Store, Topics};
use skep_proto::model::{Autolock, KeyId, NodeRole, UnlockKey};
use skep_proto::sys::essential;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::agent_watch::worker_settings;
use super::{Membership, MembershipState};
use crate::data_dir;
use crate::data_dir::SwarmFile;

/// Pause before the next attempt if the keys could not be changed on disk.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Time limit for Raft to change its encryption key, which takes a few writes. If the limit is
/// exceeded, the change continues in the background.
const KEY_CHANGE_TIME_MAX: Duration = Duration::from_secs(10);

/// Interval at which the keys are checked even if nothing has changed. If a notification about a
/// change is lost, the next check corrects the keys.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A manager that waits for the unlock key.
#[derive(Clone, Debug)]
pub(crate) struct LockedManager {
    /// Addresses of the node and its managers.
    pub swarm: SwarmFile,
    /// Identity of the node, without its private key.
    pub identity: Identity,
    /// Id of the unlock key that unlocks this manager.
    pub key: KeyId,
}

impl LockedManager {
    /// Returns the error message that swarm commands get while the manager is locked.
    pub(super) fn refusal(&self) -> String {
        format!(
            "this manager is locked: its keys are encrypted with the swarm's unlock key; run `skep swarm unlock` here and enter that key, \
             which starts with SWMKEY-1-; `skep swarm unlock-key -q --id {}` prints it on a manager that is not locked",
            self.key
        )
    }
}

/// Required change of the keys on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyChange {
    Keep,
    Seal,
    Unseal,
}

/// Decides whether the keys on disk must be encrypted or decrypted. Ignores an autolock setting
/// that is older than the last applied version (`applied`). Such stale settings appear when the
/// Raft log is replayed after a restart.
fn key_change(lock: &Autolock, applied: u64) -> KeyChange {
    match &lock.key {
        _ if lock.version < applied => KeyChange::Keep,
        Some(_) => KeyChange::Seal,
        None if lock.version > applied => KeyChange::Unseal,
        None => KeyChange::Keep,
    }
}

impl Membership {
    /// Returns a [`LockedManager`] if this machine needs the unlock key to start, and `None`
    /// otherwise.
    ///
    /// # Errors
    /// If the files cannot be read.
    pub(super) fn find_locked(&self, swarm: &SwarmFile) -> anyhow::Result<Option<LockedManager>> {
        self.vault.read()?;
        let Some(key) = self.vault.required_key() else { return Ok(None) };
        let Some(identity) = identity::disk::load_public(&self.vault)? else { return Ok(None) };
        let is_manager = identity.role == NodeRole::Manager;
        let waits = identity::disk::is_sealed(&self.vault)?
            || (is_manager && swarm.manager && raft::is_sealed(&self.state_dir())?);
        Ok(waits.then(|| LockedManager { swarm: swarm.clone(), identity, key }))
    }

    /// Removes leftover manager files from a worker, and returns the worker's settings. Such files
    /// remain if the daemon ended during a demotion.
    ///
    /// # Errors
    /// If the files cannot be changed.
    pub(super) async fn clean_up_worker(&self, swarm: SwarmFile) -> anyhow::Result<SwarmFile> {
        if !swarm.manager || self.vault.required_key().is_none() {
            if !swarm.manager {
                self.vault.remove()?;
            }
            return Ok(swarm);
        }
        let swarm = worker_settings(&swarm);
        data_dir::write_swarm(self.vault.data_dir(), &swarm)?;
        self.remove_all_states().await?;
        self.vault.remove()?;
        Ok(swarm)
    }

    /// Unlocks the vault with the unlock key, and starts the node in its swarm.
    ///
    /// # Errors
    /// If the manager is not locked, if the key is wrong, or if the node cannot start yet. In the
    /// last case, the daemon keeps retrying the start.
    pub(crate) async fn unlock(self: &Arc<Self>, key: &UnlockKey) -> anyhow::Result<()> {
        let mut state = self.state.lock().await;
        match &*state {
            MembershipState::Locked(_) => self.vault.unlock(key)?,
            MembershipState::Failed(why) => bail!("unlock this manager: it is not locked, but {why}"),
            _ => bail!("unlock this node: it is not locked"),
        }
        if self.try_start(&mut state).await {
            self.retry_start();
        }
        match &*state {
            MembershipState::Failed(why) => {
                bail!("start after the manager was unlocked: {why}; the daemon tries again, see `skep info`")
            }
            _ => Ok(()),
        }
    }

    /// Starts a background task that applies the cluster's autolock setting to the keys. The task
    /// runs while this node is a manager.
    pub(super) fn start_autolock_task(self: &Arc<Self>, state: &mut MembershipState) {
        let MembershipState::Active(active) = state else { return };
        let Some(manager) = &active.manager else { return };
        let (membership, store) = (Arc::downgrade(self), manager.store().clone());
        let mut subscription = store.subscribe_to(Topics { cluster: true, ..Topics::NONE });
        active.autolock_task = Some(AbortOnDropHandle::new(tokio::spawn(essential(
            "the watcher of the swarm's autolock setting",
            async move {
                while let Some(membership) = membership.upgrade() {
                    let wait = membership.update_keys(&store).await;
                    drop(membership);
                    let _ = timeout(wait, subscription.changed()).await;
                }
            },
        ))));
    }

    /// Compares the keys with the cluster's setting and changes them if necessary. Returns the time
    /// until the next check.
    async fn update_keys(&self, store: &Store) -> Duration {
        let state = self.state.lock().await;
        let MembershipState::Active(active) = &*state else { return CHECK_INTERVAL };
        let lock = store.read().cluster().map(|cluster| cluster.lock.clone());
        let Some(lock) = lock.filter(|_| active.manager.is_some()) else { return CHECK_INTERVAL };
        let before = self.vault.unlock_key_id();
        let manager = active.manager.as_ref();
        if let Err(error) = self.change_keys(&lock, manager).await {
            tracing::error!(error = %format!("{error:#}"), "this manager's keys could not be changed to the swarm's autolock setting; it tries again");
            return RETRY_DELAY;
        }
        self.vault.mark_applied();
        active.agent.refresh().await;
        let after = self.vault.unlock_key_id();
        if before != after {
            tracing::info!(unlock_key = ?after, "this manager's keys were changed to the swarm's autolock setting");
        }
        match identity::disk::is_exposed(&self.vault) {
            // The old private key was stored unencrypted and may have been copied. So request a
            // certificate for a new key.
            Ok(true) => active.agent.renew().await,
            Ok(false) => {}
            Err(error) => {
                tracing::error!(error = %skep_proto::chain::chain(&error), "this manager's certificate cannot be read")
            }
        }
        CHECK_INTERVAL
    }

    /// Encrypts or decrypts the key files if necessary. The vault must contain the node key as long
    /// as any file is encrypted with that key. So the function stores the node key before it
    /// encrypts the files, and deletes the node key only after it has decrypted them.
    async fn change_keys(&self, lock: &Autolock, manager: Option<&Manager>) -> anyhow::Result<()> {
        let key_change = key_change(lock, self.vault.version());
        if key_change == KeyChange::Seal {
            self.open_vault(lock)?;
            self.vault.apply_lock(lock)?;
            identity::disk::set_sealed(&self.vault, true)?;
            list_key::set_sealed(&self.vault, true)?;
        }
        if let Some(node_key) = self.vault.node_key().filter(|_| key_change != KeyChange::Keep) {
            let sealed = key_change == KeyChange::Seal;
            for dir in &raft::sibling_dirs(&self.state_dir()) {
                raft::set_key_sealed(dir, &node_key, sealed)?;
            }
            if let Some(manager) = manager {
                timeout(KEY_CHANGE_TIME_MAX, manager.set_key_sealed(node_key, sealed))
                    .await
                    .context("wait for the log's key to be changed")??;
            }
        }
        if key_change == KeyChange::Unseal {
            list_key::set_sealed(&self.vault, false)?;
            identity::disk::set_sealed(&self.vault, false)?;
            self.vault.remove_lock(lock.version)?;
        }
        Ok(())
    }
}

impl Membership {
    /// Unlocks the vault with the unlock key from the cluster state. This is needed if the previous
    /// daemon crashed after locking the vault, but before encrypting any key file.
    fn open_vault(&self, lock: &Autolock) -> anyhow::Result<()> {
        let Some(asked) = self.vault.required_key() else { return Ok(()) };
        match lock.find(asked) {
            Some(key) => self.vault.unlock(key)?,
            None => self.vault.remove()?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_autolock_setting_is_ignored() {
        let key = |number| Some(UnlockKey::new([number; 32]));
        let off = Autolock::default();
        let on = off.with_key(key(1));
        let rotated = on.with_key(key(2));
        let off_again = rotated.with_key(None);
        let cases = [
            (&off, 0, KeyChange::Keep),
            (&on, 0, KeyChange::Seal),
            (&on, 1, KeyChange::Seal),
            (&rotated, 1, KeyChange::Seal),
            (&off_again, 2, KeyChange::Unseal),
            (&off_again, 0, KeyChange::Unseal),
            (&off_again, 3, KeyChange::Keep),
            // Stale settings. They appear when the Raft log is replayed after a restart.
            (&off, 2, KeyChange::Keep),
            (&on, 2, KeyChange::Keep),
            (&on, 3, KeyChange::Keep),
        ];
        for (lock, applied, wanted) in cases {
            assert_eq!(key_change(lock, applied), wanted, "{lock:?} {applied}");
        }
    }
}
