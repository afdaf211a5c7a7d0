//! Errors of the vault.

use std::path::PathBuf;

use skep_proto::model::KeyId;

/// The reason why the vault could not be opened or changed.
#[derive(Debug, thiserror::Error)]
pub enum VaultError {
    /// A file or a directory cannot be used.
    #[error(transparent)]
    File(#[from] skep_common::disk::FileError),
    /// The file is damaged.
    #[error(
        "read the lock file {path}: {problem}; restore it from a backup of this machine, or remove the node from the swarm with `skep swarm leave --force`"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Description of the problem.
        problem: &'static str,
    },
    /// The key of the task list cannot be decrypted.
    #[error(
        "decrypt the key of the task list, {path}: it belongs to another unlock key or is damaged; remove the node from \
         the swarm with `skep swarm leave --force`, and join again"
    )]
    ListKey {
        /// The file.
        path: PathBuf,
    },
    /// The unlock key is wrong.
    #[error(
        "unlock this manager: it is locked with the unlock key {asked}, but the given key is {given}; to print the right key, even if it was replaced since, run \
         `skep swarm unlock-key --id {asked}` on a running manager"
    )]
    WrongKey {
        /// Id of the key that the manager is locked with.
        asked: KeyId,
        /// Id of the given key.
        given: KeyId,
    },
    /// The manager is not locked.
    #[error("unlock this manager: its keys are not locked")]
    NotLocked,
    /// The manager is locked, so its keys cannot be used.
    #[error("use this manager's keys: they are locked with the unlock key {asked}")]
    Locked {
        /// Id of the required unlock key.
        asked: KeyId,
    },
}
