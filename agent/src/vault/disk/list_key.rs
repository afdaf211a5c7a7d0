//! Manages the key that encrypts the agent's task list. Task specs can contain passwords, for
//! example in environment variables, so the list is always encrypted on disk.
//!
//! The key is in `DATA/agent/key`. On a manager with autolock, this key is itself encrypted with
//! the vault's node key, like the TLS key.

use std::io;
use std::path::PathBuf;

use skep_common::disk::file_error;
use skep_proto::seal::KEY_LEN;
use zeroize::Zeroizing;

use super::{Vault, VaultGuard, random};
use crate::disk::{read_bounded, replace_and_wipe};
use crate::vault::VaultError;

/// Context string for encrypting the task list key. Decryption must use the same string.
const PURPOSE: &str = "skep task list key";

/// The encryption key for the task list. It is erased from memory on drop.
pub(crate) type ListKey = Zeroizing<[u8; KEY_LEN]>;

fn path(vault: &Vault) -> PathBuf {
    vault.data_dir().join("agent").join("key")
}

/// Returns the task list key, creating it if needed. A new key is stored encrypted if `seals` is
/// `true` and autolock is on. The agent's directory must exist.
///
/// # Errors
/// If the file cannot be read or written, or if the key is encrypted and the vault is locked.
pub(crate) fn load_or_create(vault: &Vault, seals: bool) -> Result<ListKey, VaultError> {
    let guard = vault.lock();
    if let Some(key) = read(vault, &guard)? {
        return Ok(key);
    }
    let key = random();
    write(vault, &guard, &key, seals)?;
    Ok(key)
}

/// Encrypts the stored key, or decrypts it if `sealed` is `false`. Does nothing if there is no key
/// yet.
///
/// # Errors
/// If the file cannot be read or written, or if the vault is locked.
pub fn set_sealed(vault: &Vault, sealed: bool) -> Result<(), VaultError> {
    let guard = vault.lock();
    let key = read(vault, &guard)?;
    key.map_or(Ok(()), |key| write(vault, &guard, &key, sealed))
}

fn read(vault: &Vault, guard: &VaultGuard<'_>) -> Result<Option<ListKey>, VaultError> {
    let path = path(vault);
    let bytes = match read_bounded(&path) {
        Ok(bytes) => Zeroizing::new(bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(file_error("read", &path)(source)),
    };
    let opened = if bytes.len() == KEY_LEN { Some(bytes) } else { guard.open(PURPOSE, &bytes) };
    let key = opened.and_then(|key| <[u8; KEY_LEN]>::try_from(key.as_slice()).ok());
    key.map(|key| Some(Zeroizing::new(key))).ok_or(VaultError::ListKey { path })
}

fn write(vault: &Vault, guard: &VaultGuard<'_>, key: &ListKey, sealed: bool) -> Result<(), VaultError> {
    let path = path(vault);
    let sealed = if sealed { guard.seal(PURPOSE, key.as_slice()) } else { None };
    let content = Zeroizing::new(sealed.unwrap_or_else(|| key.to_vec()));
    replace_and_wipe(&path, &content, 0o600).map_err(file_error::<VaultError>("write", &path))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_proto::model::{Autolock, UnlockKey};

    use super::*;

    #[test]
    fn toggling_autolock_keeps_the_encryption_key_of_the_task_list() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("agent")).unwrap();
        let vault = Vault::at(dir.path());
        let key = load_or_create(&vault, true).unwrap();
        let content = || std::fs::read(path(&vault)).unwrap();
        assert_eq!(content(), key.to_vec(), "without autolock, nothing can encrypt the key");
        vault.apply_lock(&Autolock::default().with_key(Some(UnlockKey::new([1; 32])))).unwrap();
        set_sealed(&vault, true).unwrap();
        assert!(!content().windows(KEY_LEN).any(|part| part == key.as_slice()));
        assert_eq!(load_or_create(&vault, true).unwrap(), key);
        let locked = Vault::at(dir.path());
        assert_matches!(load_or_create(&locked, true), Err(VaultError::ListKey { .. }));
        set_sealed(&vault, false).unwrap();
        assert_eq!(load_or_create(&locked, true).unwrap(), key);
    }
}
