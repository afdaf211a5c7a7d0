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

use anyhow::Context;
use skep_agent::identity;
use skep_agent::vault::Vault;
use skep_agent::vault::disk::list_key;
use skep_manager::raft;
use skep_manager::run::Manager;
use skep_manager::store::{Store, Topics};
use skep_proto::model::Autolock;
use skep_proto::sys::essential;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::files::SwarmFiles;
use super::state::{MembershipState, SharedState};

/// Pause before the next attempt if the keys could not be changed on disk.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Time limit for Raft to change its encryption key, which takes a few writes. If the limit is
/// exceeded, the change continues in the background.
const KEY_CHANGE_TIME_MAX: Duration = Duration::from_secs(10);

/// Interval at which the keys are checked even if nothing has changed. If a notification about a
/// change is lost, the next check corrects the keys.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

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

/// Starts a background task that applies the cluster's autolock setting to the keys. The task
/// runs while this node is a manager.
pub(super) fn start_task(files: &SwarmFiles, shared: &Arc<SharedState>, state: &mut MembershipState) {
    let MembershipState::Active(active) = state else { return };
    let Some(manager) = &active.manager else { return };
    let (files, shared, store) = (files.clone(), Arc::downgrade(shared), manager.store().clone());
    let mut subscription = store.subscribe_to(Topics { cluster: true, ..Topics::NONE });
    active.autolock_task = Some(AbortOnDropHandle::new(tokio::spawn(essential(
        "the watcher of the swarm's autolock setting",
        async move {
            while let Some(shared) = shared.upgrade() {
                let wait = update_keys(&files, &shared, &store).await;
                drop(shared);
                let _ = timeout(wait, subscription.changed()).await;
            }
        },
    ))));
}

/// Compares the keys with the cluster's setting and changes them if necessary. Returns the time
/// until the next check.
async fn update_keys(files: &SwarmFiles, shared: &SharedState, store: &Store) -> Duration {
    let state = shared.state.lock().await;
    let MembershipState::Active(active) = &*state else { return CHECK_INTERVAL };
    let lock = store.read().cluster().map(|cluster| cluster.lock.clone());
    let Some(lock) = lock.filter(|_| active.manager.is_some()) else { return CHECK_INTERVAL };
    let before = files.vault.unlock_key_id();
    let manager = active.manager.as_ref();
    if let Err(error) = change_keys(files, &lock, manager).await {
        tracing::error!(error = %format!("{error:#}"), "this manager's keys could not be changed to the swarm's autolock setting; it tries again");
        return RETRY_DELAY;
    }
    files.vault.mark_applied();
    active.agent.refresh().await;
    let after = files.vault.unlock_key_id();
    if before != after {
        tracing::info!(unlock_key = ?after, "this manager's keys were changed to the swarm's autolock setting");
    }
    match identity::disk::is_exposed(&files.vault) {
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
async fn change_keys(files: &SwarmFiles, lock: &Autolock, manager: Option<&Manager>) -> anyhow::Result<()> {
    let key_change = key_change(lock, files.vault.version());
    if key_change == KeyChange::Seal {
        open_vault(&files.vault, lock)?;
        files.vault.apply_lock(lock)?;
        identity::disk::set_sealed(&files.vault, true)?;
        list_key::set_sealed(&files.vault, true)?;
    }
    if let Some(node_key) = files.vault.node_key().filter(|_| key_change != KeyChange::Keep) {
        let sealed = key_change == KeyChange::Seal;
        for dir in &raft::sibling_dirs(&files.state_dir()) {
            raft::set_key_sealed(dir, &node_key, sealed)?;
        }
        if let Some(manager) = manager {
            timeout(KEY_CHANGE_TIME_MAX, manager.set_key_sealed(node_key, sealed))
                .await
                .context("wait for the log's key to be changed")??;
        }
    }
    if key_change == KeyChange::Unseal {
        list_key::set_sealed(&files.vault, false)?;
        identity::disk::set_sealed(&files.vault, false)?;
        files.vault.remove_lock(lock.version)?;
    }
    Ok(())
}

/// Unlocks the vault with the unlock key from the cluster state. This is needed if the previous
/// daemon crashed after locking the vault, but before encrypting any key file.
fn open_vault(vault: &Vault, lock: &Autolock) -> anyhow::Result<()> {
    let Some(asked) = vault.required_key() else { return Ok(()) };
    match lock.find(asked) {
        Some(key) => vault.unlock(key)?,
        None => vault.remove()?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use skep_proto::model::UnlockKey;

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
