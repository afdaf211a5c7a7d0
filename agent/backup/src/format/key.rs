//! Keys and encryption. A password opens a key file, which holds the master key of one repository.
//!
//! Skep derives the master key and the key file from the password and the repository's path. So one
//! run of scrypt serves all repositories, and one master key reveals nothing about the others.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::AeadInPlace;
use bytes::Bytes;
use parking_lot::Mutex;
use ring::{digest, hmac};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::pack::compress;
use super::text::Base64;
use super::{ContentId, random};
use crate::error::{RepoError, Result};
use crate::job::{Job, Meter};

/// Encryption adds a nonce before the data, and a tag after it.
pub(super) const SEAL_BYTES: u32 = 32;
/// The first byte of a JSON file that is compressed.
const COMPRESSED: u8 = 2;
/// A larger JSON file counts as damaged.
const JSON_BYTES_MAX: u64 = 128 << 20;
/// A key file is ignored if scrypt would need more memory, or more passes.
const SCRYPT_BYTES_MAX: u64 = 128 << 20;
const SCRYPT_PASSES_MAX: u32 = 64;
/// With this many results of scrypt, their cache starts again.
const STRETCHED_MAX: usize = 64;

/// All that a machine needs to create, write and read one repository.
#[derive(Clone)]
pub struct RepositoryKey {
    master: CipherKey,
    pub(crate) file: Bytes,
}

#[derive(Clone, Copy)]
struct CipherKey([u8; 64]);

#[derive(Serialize, Deserialize)]
struct KeyFile {
    kdf: String,
    #[serde(rename = "N")]
    n: u32,
    r: u32,
    p: u32,
    salt: Base64,
    data: Base64,
}

#[derive(Serialize, Deserialize)]
struct MasterKey {
    mac: MacKey,
    encrypt: Base64,
}

#[derive(Serialize, Deserialize)]
struct MacKey {
    k: Base64,
    r: Base64,
}

impl RepositoryKey {
    /// Returns the key of the repository at `path`. The same arguments always give the same key.
    ///
    /// # Errors
    /// If the password is empty.
    pub async fn derive(password: &str, salt: &[u8], path: &str) -> Result<Self> {
        // restic also ignores the white space around the password in a file.
        let password = password.trim().to_owned();
        let salt = Base64(digest::digest(&digest::SHA512, salt).as_ref().into());
        let path = path.to_owned();
        Job::run(&Meter::default(), move |_| {
            let file = KeyFile { kdf: "scrypt".into(), n: 1 << 15, r: 8, p: 2, salt, data: Base64::default() };
            let user = file.stretch(&password).ok_or_else(|| RepoError::invalid("the recovery key is empty"))?;
            Ok(Self::expand(user, file, &path))
        })
        .await
    }

    fn expand(user: CipherKey, mut file: KeyFile, path: &str) -> Self {
        let master = CipherKey(user.expand(&format!("skep master key {path}")));
        let part = |start: usize, end: usize| Base64(master.0[start..end].into());
        let plain = to_json(&MasterKey { encrypt: part(0, 32), mac: MacKey { k: part(32, 48), r: part(48, 64) } });
        user.seal(user.expand(&format!("skep nonce {}", ContentId::of(&plain))), &plain, &mut file.data.0);
        Self { master, file: to_json(&file).into() }
    }

    /// Opens a key file with a password.
    pub(crate) fn unlock(file: Bytes, password: &str) -> Option<Self> {
        let parsed: KeyFile = serde_json::from_slice(&file).ok()?;
        let plain = parsed.stretch(password.trim())?.open(parsed.data.0)?;
        let MasterKey { mac, encrypt } = serde_json::from_slice(&plain).ok()?;
        Some(Self { master: CipherKey([encrypt.0, mac.k.0, mac.r.0].concat().try_into().ok()?), file })
    }

    /// Returns the key as secret bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.master.0[..], &self.file].concat()
    }

    /// Reads the result of [`Self::to_bytes`].
    ///
    /// # Errors
    /// If the bytes are no key.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let parts = bytes.split_first_chunk().filter(|(_, file)| serde_json::from_slice::<KeyFile>(file).is_ok());
        let (master, file) = parts.ok_or_else(|| RepoError::invalid("the key of the repository is incomplete"))?;
        Ok(Self { master: CipherKey(*master), file: Bytes::copy_from_slice(file) })
    }

    /// Appends the encrypted form of `plain` to `output`. The fuzzer also uses it.
    pub fn seal(&self, plain: &[u8], output: &mut Vec<u8>) {
        self.master.seal(random(), plain, output);
    }

    /// Decrypts data. Returns `None` if the data was changed, or belongs to another key.
    pub(crate) fn open(&self, sealed: Vec<u8>) -> Option<Bytes> {
        self.master.open(sealed)
    }

    pub(crate) fn seal_json(&self, value: &impl Serialize) -> Bytes {
        let mut sealed = Vec::new();
        self.seal(&[&[COMPRESSED], &compress(&to_json(value))[..]].concat(), &mut sealed);
        sealed.into()
    }

    pub(crate) fn open_json<T: DeserializeOwned>(&self, sealed: Bytes) -> Option<T> {
        let plain = self.open(sealed.into())?;
        let Some(packed) = plain.strip_prefix(&[COMPRESSED]) else { return serde_json::from_slice(&plain).ok() };
        let mut json = Vec::new();
        zstd::Decoder::with_buffer(packed).ok()?.take(JSON_BYTES_MAX).read_to_end(&mut json).ok()?;
        serde_json::from_slice(&json).ok()
    }
}

impl fmt::Debug for RepositoryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RepositoryKey").finish_non_exhaustive()
    }
}

impl CipherKey {
    fn expand<const N: usize>(&self, purpose: &str) -> [u8; N] {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA512, &self.0), purpose.as_bytes());
        std::array::from_fn(|index| tag.as_ref()[index])
    }

    fn cipher(&self) -> Aes256CtrPoly1305Aes {
        Aes256CtrPoly1305Aes::new((&self.0).into())
    }

    fn seal(&self, nonce: [u8; 16], plain: &[u8], output: &mut Vec<u8>) {
        output.extend_from_slice(&nonce);
        let start = output.len();
        output.extend_from_slice(plain);
        let tag = self.cipher().encrypt_in_place_detached(&nonce.into(), &[], &mut output[start..]);
        output.extend_from_slice(&tag.expect("only associated data is refused"));
    }

    fn open(&self, mut sealed: Vec<u8>) -> Option<Bytes> {
        let (nonce, rest) = sealed.split_first_chunk_mut::<16>()?;
        let (data, tag) = rest.split_last_chunk_mut::<16>()?;
        self.cipher().decrypt_in_place_detached(&(*nonce).into(), &[], data, &(*tag).into()).ok()?;
        let plain = nonce.len()..nonce.len() + data.len();
        Some(Bytes::from(sealed).slice(plain))
    }
}

impl KeyFile {
    /// Returns the key that encrypts `data`.
    fn stretch(&self, password: &str) -> Option<CipherKey> {
        static STRETCHED: Mutex<BTreeMap<ContentId, CipherKey>> = Mutex::new(BTreeMap::new());
        let blocks = u64::from(self.n.max(self.p)) * u64::from(self.r);
        if password.is_empty() || self.kdf != "scrypt" || blocks > SCRYPT_BYTES_MAX / 128 || self.p > SCRYPT_PASSES_MAX
        {
            return None;
        }
        let params = scrypt::Params::new(self.n.checked_ilog2()?.try_into().ok()?, self.r, self.p).ok()?;
        let input = ContentId::of(&to_json(&(password, &self.salt, self.n, self.r, self.p)));
        // The lock also keeps several runs from using their memory at the same time.
        let mut stretched = STRETCHED.lock();
        if let Some(key) = stretched.get(&input) {
            return Some(*key);
        }
        let mut key = CipherKey([0; 64]);
        scrypt::scrypt(password.as_bytes(), &self.salt.0, &params, &mut key.0).ok()?;
        if stretched.len() == STRETCHED_MAX {
            stretched.clear();
        }
        stretched.insert(input, key);
        Some(key)
    }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the files of a repository have only strings as keys")
}
