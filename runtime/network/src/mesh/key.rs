//! Stores the private key of this machine.
//!
//! The key is stored in a file, so that it survives a daemon restart. If a restart changed the key,
//! traffic could be interrupted until the peers receive the new public key. The file is in the run
//! directory, so a reboot deletes the key.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use boringtun::x25519::StaticSecret;
use ring::rand::{SecureRandom, SystemRandom};
use skep_common::disk::if_exists;

/// The private key and its file.
pub(super) struct KeyFile {
    path: PathBuf,
    key: Option<StaticSecret>,
}

impl std::fmt::Debug for KeyFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyFile").field("path", &self.path).finish_non_exhaustive()
    }
}

impl KeyFile {
    pub(super) const fn new(path: PathBuf) -> Self {
        Self { path, key: None }
    }

    /// Returns the key. Creates a new key if the file is missing or incomplete.
    pub(super) fn get(&mut self) -> io::Result<&StaticSecret> {
        let key = self.key.take().map_or_else(|| self.load().map(StaticSecret::from), Ok)?;
        Ok(self.key.insert(key))
    }

    fn load(&self) -> io::Result<[u8; 32]> {
        if let Some(key) = fs::read(&self.path).ok().and_then(|bytes| bytes.try_into().ok()) {
            return Ok(key);
        }
        let mut key = [0; 32];
        SystemRandom::new().fill(&mut key).map_err(|_| io::Error::other("the kernel has no random numbers"))?;
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&self.path)?.write_all(&key)?;
        Ok(key)
    }

    pub(super) fn remove(&mut self) -> io::Result<()> {
        self.key = None;
        if_exists(fs::remove_file(&self.path)).map(drop)
    }
}
