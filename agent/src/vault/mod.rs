//! Encrypts the keys of a manager on its disk while autolock is on.
//!
//! - **State:** this component owns `DATA/lock.json` and holds the node key (32 random bytes) in
//!   memory. There are two levels of encryption. The swarm's unlock key encrypts the node key,
//!   which is stored in `lock.json`. The node key encrypts this manager's TLS key
//!   (`certificates/node.pem`) and, in the manager crate, the key of the Raft log.
//! - **Input and output:** an operator enters the unlock key after a restart. The managers tell the
//!   vault when the unlock key changes ([`Vault::apply_lock`], [`Vault::remove_lock`]). The vault
//!   provides the node key as soon as it has created or decrypted the node key.
//! - **Why a separate node key:** it makes the rotation of the unlock key atomic. The TLS key and
//!   the Raft log key are in two files, which cannot be re-encrypted in one step. With a node key,
//!   a rotation changes only `lock.json`. So a single unlock key always gives access to both files.
//!   `lock.json` contains the id of that unlock key ([`KeyId`](skep_proto::model::KeyId)).
//! - **Order:** when autolock is turned on, the encrypted node key is on disk before anything is
//!   encrypted with the node key. When autolock is turned off, everything is decrypted before the
//!   node key is deleted. After a crash between these steps, some secrets are encrypted and others
//!   are not. The code that reads secrets accepts both forms, and the daemon completes the change.
//! - **Stale changes are ignored:** `lock.json` contains the version of the last applied change.
//!   When a manager starts, it replays its Raft log, which contains older autolock settings. The
//!   vault ignores these settings because their version is lower.
//! - **Memory:** keys are wiped from memory before the memory is freed. But the kernel may already
//!   have copied a key to the swap space, so operators should encrypt the swap space.
//! - **Why no password:** an unlock key has 256 random bits, so no slow key derivation is needed.
//!
//! [`file`] defines the format of the file, and [`disk`] contains the vault.

pub mod disk;
mod error;
pub mod file;

pub use disk::{Vault, new_unlock_key};
pub use error::VaultError;
