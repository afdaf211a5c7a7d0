//! The file that stores the data keys. Each key has 32 bytes. If autolock is on, the file is
//! *sealed*: it is encrypted with the node key. Otherwise the file is not encrypted.
//!
//! An attacker may have copied a key while the key was stored unencrypted. So when the file is
//! sealed, a new data key is added, and all new log files and snapshots use the new key. The old
//! keys stay in the key file until no log file or snapshot uses them any more. The newest key comes
//! first.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use ring::rand::{SecureRandom, SystemRandom};
use skep_proto::seal::{self, NONCE_LEN, NodeKey};
use zeroize::Zeroizing;

use super::super::error::RaftError;
use super::super::seal::{DataKeys, KEY_LEN};
use super::{list, random, write_file};

/// First bytes of a sealed key file.
const MAGIC: &[u8; 8] = b"skepkey1";

/// Label that binds the encrypted data to its purpose. Decryption fails if the data was encrypted
/// with another label.
const PURPOSE: &str = "skep raft data key";

/// Maximum number of bytes that are read from a key file. A file with one sealed key has 68 bytes.
const FILE_LEN_MAX: u64 = 1024;

/// Maximum number of keys in the file. Old keys are removed after the next snapshot, so they pile
/// up only if snapshots keep failing. At this limit, no new key is added, and the newest key stays
/// in use.
const KEYS_MAX: usize = 16;

/// Content of the key file.
#[derive(Debug)]
enum StoredKeys {
    Clear(Zeroizing<Vec<u8>>),
    Sealed(Vec<u8>),
}

/// Reads the data keys. If there are no encrypted files yet, creates a new data key. If a node key
/// is given, the new data key is encrypted with it.
pub(super) fn open(dir: &Path, node_key: Option<&NodeKey>) -> Result<DataKeys, RaftError> {
    match read(dir)? {
        Some(stored) => keys(dir, &unseal(dir, stored, node_key)?),
        None => create(dir, node_key),
    }
}

/// Encrypts the stored data keys with the node key, and adds a new data key for all new files.
/// Returns `None` if the keys are already encrypted.
pub(super) fn replace(dir: &Path, node_key: &NodeKey) -> Result<Option<DataKeys>, RaftError> {
    let Some(StoredKeys::Clear(before)) = read(dir)? else { return Ok(None) };
    let new_key = if before.len() < KEYS_MAX * KEY_LEN { random().to_vec() } else { Vec::new() };
    let all = Zeroizing::new([new_key.as_slice(), before.as_slice()].concat());
    seal_and_wipe(dir, &all, node_key)?;
    keys(dir, &all).map(Some)
}

/// Removes all keys except the newest. The key file stays sealed if it was sealed before. The
/// caller must check that no log file or snapshot uses the old keys any more.
pub(super) fn remove_old(dir: &Path, node_key: Option<&NodeKey>) -> Result<DataKeys, RaftError> {
    let stored = read(dir)?.ok_or(RaftError::Key { path: path(dir), why: "it is missing" })?;
    let is_sealed = matches!(stored, StoredKeys::Sealed(_));
    let mut all = unseal(dir, stored, node_key)?;
    all.truncate(KEY_LEN);
    match node_key.filter(|_| is_sealed) {
        Some(node_key) => write_file(dir, "key", &encode(&all, node_key))?,
        None => write_file(dir, "key", &all)?,
    }
    keys(dir, &all)
}

fn keys(dir: &Path, bytes: &[u8]) -> Result<DataKeys, RaftError> {
    DataKeys::new(bytes).ok_or(RaftError::Key { path: path(dir), why: "its length is not a multiple of 32 bytes" })
}

/// Returns whether the data key is sealed, that is, encrypted with the node key. Returns `false` if
/// there is no key file.
///
/// # Errors
/// If the file cannot be read or is invalid.
pub fn is_sealed(dir: &Path) -> Result<bool, RaftError> {
    Ok(matches!(read(dir)?, Some(StoredKeys::Sealed(_))))
}

/// If `sealed` is `true`, encrypts the data keys in a raft directory with the node key, and
/// overwrites the old key file with zeros. If `sealed` is `false`, decrypts the data keys. While a
/// manager is using the directory, call [`crate::raft::RaftHandle::set_key_sealed`] instead.
///
/// # Errors
/// If a file operation fails, or the keys were sealed with the key of another node.
pub fn set_sealed(dir: &Path, node_key: &NodeKey, sealed: bool) -> Result<(), RaftError> {
    match read(dir)? {
        Some(StoredKeys::Clear(all)) if sealed => seal_and_wipe(dir, &all, node_key),
        Some(stored @ StoredKeys::Sealed(_)) if !sealed => {
            let key = unseal(dir, stored, Some(node_key))?;
            write_file(dir, "key", &key)
        }
        _ => Ok(()),
    }
}

/// Encrypts the data keys and overwrites the old key file with zeros. A rename alone would leave
/// the unencrypted keys in unused disk blocks.
fn seal_and_wipe(dir: &Path, all: &[u8], node_key: &NodeKey) -> Result<(), RaftError> {
    let before = OpenOptions::new().write(true).open(path(dir)).map_err(RaftError::file("open", &path(dir)))?;
    write_file(dir, "key", &encode(all, node_key))?;
    wipe(before).map_err(RaftError::file("overwrite", &path(dir)))
}

fn wipe(mut before: File) -> std::io::Result<()> {
    let len = usize::try_from(before.metadata()?.len().min(FILE_LEN_MAX)).unwrap_or_default();
    before.write_all(&vec![0; len])?;
    before.sync_all()
}

fn path(dir: &Path) -> PathBuf {
    dir.join("key")
}

fn read(dir: &Path) -> Result<Option<StoredKeys>, RaftError> {
    let path = path(dir);
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(RaftError::file("open", &path)(source)),
    };
    let mut bytes = Zeroizing::new(Vec::with_capacity(128));
    file.take(FILE_LEN_MAX).read_to_end(&mut bytes).map_err(RaftError::file("read", &path))?;
    if let Some(sealed) = bytes.strip_prefix(MAGIC) {
        return Ok(Some(StoredKeys::Sealed(sealed.to_vec())));
    }
    if bytes.is_empty() || bytes.len() % KEY_LEN != 0 {
        return Err(RaftError::Key { path, why: "it is neither 32 bytes long nor sealed" });
    }
    Ok(Some(StoredKeys::Clear(bytes)))
}

fn unseal(dir: &Path, stored: StoredKeys, node_key: Option<&NodeKey>) -> Result<Zeroizing<Vec<u8>>, RaftError> {
    let sealed = match stored {
        StoredKeys::Clear(key) => return Ok(key),
        StoredKeys::Sealed(sealed) => sealed,
    };
    let wrong = |why| RaftError::Key { path: path(dir), why };
    let node_key = node_key.ok_or(wrong("it is sealed, and this manager is not unlocked"))?;
    seal::open(node_key.as_bytes(), PURPOSE, &sealed).ok_or(wrong("it was sealed on another machine, or damaged"))
}

fn create(dir: &Path, node_key: Option<&NodeKey>) -> Result<DataKeys, RaftError> {
    if !list(&dir.join("wal"))?.is_empty() || !list(&dir.join("snap"))?.is_empty() {
        return Err(RaftError::Key { path: path(dir), why: "it is missing" });
    }
    let bytes = Zeroizing::new(random());
    match node_key {
        Some(node_key) => write_file(dir, "key", &encode(&*bytes, node_key))?,
        None => write_file(dir, "key", &*bytes)?,
    }
    keys(dir, &*bytes)
}

fn encode(key: &[u8], node_key: &NodeKey) -> Vec<u8> {
    let mut nonce = [0; NONCE_LEN];
    SystemRandom::new().fill(&mut nonce).expect("the kernel's random source does not fail once it is up");
    [MAGIC.as_slice(), &seal::seal(node_key.as_bytes(), PURPOSE, nonce, key)].concat()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::super::disk::{RaftDir, StartMode};
    use super::*;

    fn bytes(dir: &Path) -> Vec<u8> {
        fs::read(path(dir)).unwrap()
    }

    fn open_error(dir: &Path, node_key: Option<&NodeKey>) -> String {
        RaftDir::open(dir, StartMode::Resume, node_key).unwrap_err().to_string()
    }

    #[test]
    fn raft_key_survives_an_encryption_round_trip() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, node_key) = (temp.path(), NodeKey::new([7; 32]));
        drop(RaftDir::open(dir, StartMode::Create, None).unwrap());
        let clear = bytes(dir);
        fs::hard_link(path(dir), dir.join("old")).unwrap();
        set_sealed(dir, &node_key, true).unwrap();
        assert!(is_sealed(dir).unwrap() && !bytes(dir).windows(KEY_LEN).any(|part| part == clear));
        assert_eq!(fs::read(dir.join("old")).unwrap(), [0; KEY_LEN], "the unencrypted key is overwritten");
        assert!(open_error(dir, None).contains("not unlocked"));
        assert!(open_error(dir, Some(&NodeKey::new([8; 32]))).contains("another machine"));
        drop(RaftDir::open(dir, StartMode::Resume, Some(&node_key)).unwrap());
        let sealed = bytes(dir);
        set_sealed(dir, &node_key, true).unwrap();
        assert_eq!(bytes(dir), sealed, "the file is already sealed");
        assert!(set_sealed(dir, &NodeKey::new([8; 32]), false).is_err());
        set_sealed(dir, &node_key, false).unwrap();
        assert_eq!(bytes(dir), clear);
        drop(RaftDir::open(dir, StartMode::Resume, Some(&node_key)).unwrap());
    }

    #[test]
    fn encrypting_the_key_file_rotates_the_data_key() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, node_key) = (temp.path(), NodeKey::new([7; 32]));
        drop(RaftDir::open(dir, StartMode::Create, None).unwrap());
        let first = bytes(dir);
        let stored_bytes = |sealed: bool| {
            let stored = read(dir).unwrap().unwrap();
            assert_eq!(matches!(stored, StoredKeys::Sealed(_)), sealed);
            unseal(dir, stored, Some(&node_key)).unwrap().to_vec()
        };
        assert!(replace(dir, &node_key).unwrap().unwrap().has_old_keys());
        let second = stored_bytes(true);
        assert!(second.len() == 64 && second[32..] == first && second[..32] != first);
        assert!(replace(dir, &node_key).unwrap().is_none(), "the key is already sealed");
        set_sealed(dir, &node_key, false).unwrap();
        assert_eq!(stored_bytes(false), second);
        replace(dir, &node_key).unwrap();
        let third = stored_bytes(true);
        assert!(third.len() == 96 && third[32..] == second);
        assert!(!remove_old(dir, Some(&node_key)).unwrap().has_old_keys());
        assert_eq!(stored_bytes(true), third[..32]);
        set_sealed(dir, &node_key, false).unwrap();
        remove_old(dir, Some(&node_key)).unwrap();
        assert_eq!(stored_bytes(false), third[..32]);
        for _ in 0..2 * KEYS_MAX {
            replace(dir, &node_key).unwrap();
            set_sealed(dir, &node_key, false).unwrap();
        }
        assert_eq!(stored_bytes(false).len(), KEYS_MAX * KEY_LEN);
        drop(RaftDir::open(dir, StartMode::Resume, None).unwrap());
    }

    #[test]
    fn new_raft_key_is_encrypted_if_there_is_a_node_key() {
        let temp = tempfile::tempdir().unwrap();
        assert!(!is_sealed(temp.path()).unwrap());
        drop(RaftDir::open(temp.path(), StartMode::Join, Some(&NodeKey::new([7; 32]))).unwrap());
        assert!(is_sealed(temp.path()).unwrap());
        fs::write(path(temp.path()), b"skepkey1").unwrap();
        assert!(open_error(temp.path(), Some(&NodeKey::new([7; 32]))).contains("damaged"));
        fs::write(path(temp.path()), b"x").unwrap();
        assert!(open_error(temp.path(), None).contains("32 bytes"));
    }
}
