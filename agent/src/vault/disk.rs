//! The vault: it manages `lock.json` and holds the node key in memory.
#![expect(clippy::disallowed_methods, reason = "driver: owns the lock file")]

pub mod list_key;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use ring::rand::{SecureRandom, SystemRandom};
use skep_common::disk::{file_error, if_exists};
use skep_proto::disk::replace;
use skep_proto::model::{Autolock, KeyId, UnlockKey};
use skep_proto::seal::{self, KEY_LEN, NONCE_LEN, NodeKey};
use zeroize::Zeroizing;

use super::error::VaultError;
use super::file::{LockFile, SealedKey};
use crate::disk::read_bounded;

/// The vault, which encrypts this machine's keys while autolock is on. Clones share their state.
#[derive(Clone, Debug)]
pub struct Vault {
    data_dir: PathBuf,
    inner: Arc<Mutex<VaultInner>>,
}

#[derive(Debug, Default)]
struct VaultInner {
    file: LockFile,
    node_key: Option<NodeKey>,
    /// Version of the last autolock change that was applied to all encrypted files.
    applied: u64,
}

/// Exclusive access to the vault and to the files that are encrypted with it.
#[derive(Debug)]
pub(crate) struct VaultGuard<'a>(MutexGuard<'a, VaultInner>);

impl Vault {
    /// Creates the vault of a data directory. The vault is empty until [`Vault::read`] reads its
    /// file.
    #[must_use]
    pub fn at(data_dir: &Path) -> Self {
        Self { data_dir: data_dir.to_owned(), inner: Arc::default() }
    }

    /// Returns the data directory.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Reads `lock.json`. A node key that is already in memory is kept.
    ///
    /// # Errors
    /// If the file cannot be read or is damaged.
    pub fn read(&self) -> Result<(), VaultError> {
        let path = self.path();
        let file = match read_bounded(&path) {
            Ok(bytes) => LockFile::decode(&bytes).map_err(|problem| VaultError::Damaged { path, problem })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => LockFile::default(),
            Err(source) => return Err(file_error("read", &path)(source)),
        };
        self.inner.lock().file = file;
        Ok(())
    }

    /// Returns the id of the unlock key that encrypts the node key. Returns `None` if autolock is
    /// off.
    #[must_use]
    pub fn unlock_key_id(&self) -> Option<KeyId> {
        self.inner.lock().file.sealed.as_ref().map(|sealed| sealed.unlock_key_id)
    }

    /// Returns the id of the unlock key that an operator must enter. Returns `None` if the vault is
    /// already unlocked or if autolock is off.
    #[must_use]
    pub fn required_key(&self) -> Option<KeyId> {
        let inner = self.inner.lock();
        inner.file.sealed.as_ref().filter(|_| inner.node_key.is_none()).map(|sealed| sealed.unlock_key_id)
    }

    /// Decrypts the node key with the unlock key, and keeps the node key in memory.
    ///
    /// # Errors
    /// If the key is wrong. After an error, nothing has changed.
    pub fn unlock(&self, key: &UnlockKey) -> Result<(), VaultError> {
        let mut inner = self.inner.lock();
        let sealed = inner.file.sealed.as_ref().ok_or(VaultError::NotLocked)?;
        if sealed.unlock_key_id != key.id() {
            return Err(VaultError::WrongKey { asked: sealed.unlock_key_id, given: key.id() });
        }
        let damaged = || VaultError::Damaged {
            path: self.path(),
            problem: "its node key cannot be decrypted, although the unlock key is correct",
        };
        let node_key = sealed.open(key).ok_or_else(damaged)?;
        inner.node_key = Some(node_key);
        Ok(())
    }

    /// Returns the node key, if autolock is on and the vault is unlocked.
    #[must_use]
    pub fn node_key(&self) -> Option<NodeKey> {
        self.inner.lock().node_key.clone()
    }

    /// Returns the version of the last autolock change that the vault has stored.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.inner.lock().file.version
    }

    /// Records that the last autolock change was applied to all encrypted files.
    pub fn mark_applied(&self) {
        let mut inner = self.inner.lock();
        inner.applied = inner.file.version;
    }

    /// Returns the version of the last autolock change that was applied to all encrypted files.
    #[must_use]
    pub(crate) fn applied_version(&self) -> u64 {
        self.inner.lock().applied
    }

    /// Changes the unlock key to the key in `lock`. Does nothing if `lock` has no key. Also does
    /// nothing if `lock.version` is not higher than the stored version. When this function returns,
    /// the change is on disk.
    ///
    /// # Errors
    /// If the file cannot be written or the vault is locked. After an error, nothing has changed.
    pub fn apply_lock(&self, lock: &Autolock) -> Result<(), VaultError> {
        let mut inner = self.inner.lock();
        let Some(key) = lock.key.as_ref().filter(|_| lock.version > inner.file.version) else { return Ok(()) };
        let node_key = match (&inner.node_key, &inner.file.sealed) {
            (Some(node_key), _) => node_key.clone(),
            (None, None) => NodeKey::new(*random::<KEY_LEN>()),
            (None, Some(sealed)) => return Err(VaultError::Locked { asked: sealed.unlock_key_id }),
        };
        let sealed = SealedKey::new(&node_key, key, *random());
        let file = LockFile { version: lock.version, sealed: Some(sealed) };
        self.write(&file)?;
        (inner.file, inner.node_key) = (file, Some(node_key));
        Ok(())
    }

    /// Deletes the node key after autolock was turned off. The caller must first decrypt everything
    /// that is encrypted with this key.
    ///
    /// # Errors
    /// If the file cannot be written. After an error, nothing has changed.
    pub fn remove_lock(&self, version: u64) -> Result<(), VaultError> {
        let mut inner = self.inner.lock();
        let file = LockFile { version, sealed: None };
        self.write(&file)?;
        (inner.file, inner.node_key) = (file, None);
        Ok(())
    }

    /// Deletes the vault. Call this when the machine is no longer a manager or has left the swarm.
    ///
    /// # Errors
    /// If the file cannot be removed.
    pub fn remove(&self) -> Result<(), VaultError> {
        let mut inner = self.inner.lock();
        let path = self.path();
        if_exists(fs::remove_file(&path)).map_err(file_error::<VaultError>("write", &path))?;
        *inner = VaultInner::default();
        Ok(())
    }

    /// Acquires the vault's mutex, so that no other thread can change the vault or the encrypted
    /// files.
    pub(crate) fn lock(&self) -> VaultGuard<'_> {
        VaultGuard(self.inner.lock())
    }

    fn path(&self) -> PathBuf {
        self.data_dir.join("lock.json")
    }

    fn write(&self, file: &LockFile) -> Result<(), VaultError> {
        let path = self.path();
        replace(&path, &file.encode(), 0o600).map_err(file_error::<VaultError>("write", &path))
    }
}

impl VaultGuard<'_> {
    /// Returns whether autolock is on and the vault is unlocked.
    pub(crate) fn seals(&self) -> bool {
        self.0.node_key.is_some()
    }

    /// Encrypts a secret. Returns `None` while autolock is off or the vault is locked.
    pub(crate) fn seal(&self, purpose: &str, secret: &[u8]) -> Option<Vec<u8>> {
        let key = self.0.node_key.as_ref()?;
        Some(seal::seal(key.as_bytes(), purpose, *random(), secret))
    }

    /// Decrypts a secret. Returns `None` if the node key is unknown or wrong, or if the data is
    /// damaged.
    pub(crate) fn open(&self, purpose: &str, sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        seal::open(self.0.node_key.as_ref()?.as_bytes(), purpose, sealed)
    }
}

/// Returns bytes from the cryptographic random generator of the operating system.
pub(crate) fn random<const LEN: usize>() -> Zeroizing<[u8; LEN]> {
    let mut bytes = Zeroizing::new([0; LEN]);
    SystemRandom::new().fill(&mut *bytes).expect("the kernel's random source does not fail once it is up");
    bytes
}

/// Creates a random unlock key for a swarm with autolock.
#[must_use]
pub fn new_unlock_key() -> UnlockKey {
    UnlockKey::new(*random())
}

// Keys and nonces have different lengths, so the compiler detects if one is used in place of the
// other.
const _: () = assert!(NONCE_LEN < KEY_LEN);

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn key(number: u8) -> UnlockKey {
        UnlockKey::new([number; 32])
    }

    fn opened(dir: &Path) -> Vault {
        let vault = Vault::at(dir);
        vault.read().unwrap();
        vault
    }

    #[test]
    fn vault_accepts_only_the_current_unlock_key() {
        let dir = tempfile::tempdir().unwrap();
        let vault = opened(dir.path());
        assert_eq!((vault.required_key(), vault.node_key(), vault.version()), (None, None, 0));
        let first = Autolock::default().with_key(Some(key(1)));
        vault.apply_lock(&first).unwrap();
        let node_key = vault.node_key().unwrap();
        assert_eq!(vault.required_key(), None, "the vault that created the node key knows it");
        vault.apply_lock(&first.with_key(Some(key(2)))).unwrap();
        assert_eq!(vault.node_key().unwrap(), node_key, "a new unlock key encrypts the same node key");
        let again = opened(dir.path());
        assert_eq!((again.required_key(), again.node_key()), (Some(key(2).id()), None));
        let before = fs::read(dir.path().join("lock.json")).unwrap();
        let wrong = again.unlock(&key(1)).unwrap_err().to_string();
        assert!(wrong.contains(&key(2).id().to_string()) && wrong.contains(&key(1).id().to_string()), "{wrong}");
        assert_matches!(again.apply_lock(&first.with_key(None).with_key(Some(key(9)))), Err(VaultError::Locked { .. }));
        assert_eq!(fs::read(dir.path().join("lock.json")).unwrap(), before);
        again.unlock(&key(2)).unwrap();
        assert_eq!((again.node_key(), again.required_key()), (Some(node_key), None));
    }

    #[test]
    fn vault_does_not_go_back_to_an_older_unlock_key() {
        let dir = tempfile::tempdir().unwrap();
        let vault = opened(dir.path());
        let first = Autolock::default().with_key(Some(key(1)));
        let second = first.with_key(Some(key(2)));
        vault.apply_lock(&second).unwrap();
        vault.apply_lock(&first).unwrap();
        assert_eq!(vault.unlock_key_id(), Some(key(2).id()));
        vault.remove_lock(3).unwrap();
        vault.apply_lock(&second).unwrap();
        let again = opened(dir.path());
        assert_eq!((again.unlock_key_id(), again.version()), (None, 3));
        assert_matches!(again.unlock(&key(2)), Err(VaultError::NotLocked));
        again.remove().unwrap();
        again.remove().unwrap();
        assert_eq!(opened(dir.path()).version(), 0);
    }

    #[test]
    fn error_message_for_a_damaged_lock_file_says_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("lock.json"), "{").unwrap();
        let text = Vault::at(dir.path()).read().unwrap_err().to_string();
        assert!(text.contains("leave --force"), "{text}");
    }
}
