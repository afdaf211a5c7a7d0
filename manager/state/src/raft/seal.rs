//! Encrypts the files on disk with AES-256-GCM. Every file has its own key.
//!
//! A file's key is derived from the manager's data key and a random salt of 32 bytes in the file's
//! header. The nonce of a record is its ordinal. Each ordinal occurs only once in a file, because
//! the manager starts a new file after each restart or failed write. So no nonce is used twice with
//! the same key, and the manager need not store a nonce counter.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};

/// Size in bytes of the data key and of a salt.
pub(super) const KEY_LEN: usize = 32;

/// Size in bytes of the authentication tag that encryption adds to a record.
pub(super) const TAG_LEN: usize = 16;

/// The manager's data key, from which the keys of all files are derived.
pub(super) struct DataKey(Prk);

/// The data keys of a directory, the newest first. New files use the first key. Older files may
/// still use the others.
#[derive(Debug)]
pub(super) struct DataKeys(Vec<DataKey>);

/// Key of one file.
pub(super) struct FileKey(LessSafeKey);

impl std::fmt::Debug for DataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DataKey")
    }
}

impl std::fmt::Debug for FileKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FileKey")
    }
}

impl DataKey {
    /// Creates the key from bytes of the key file. The caller must zeroize these bytes afterwards.
    pub(super) fn new(bytes: &[u8; KEY_LEN]) -> Self {
        Self(Salt::new(HKDF_SHA256, b"skep raft data key").extract(bytes))
    }

    /// Derives the key for the file that has this salt.
    pub(super) fn file_key(&self, salt: &[u8; KEY_LEN]) -> FileKey {
        let info = [salt.as_slice()];
        let okm = self.0.expand(&info, &AES_256_GCM).expect("HKDF can derive one key");
        FileKey(LessSafeKey::new(UnboundKey::from(okm)))
    }
}

impl DataKeys {
    /// Creates the keys from the content of the key file. Returns `None` if the content has a wrong
    /// length.
    pub(super) fn new(bytes: &[u8]) -> Option<Self> {
        let (keys, rest) = bytes.as_chunks::<KEY_LEN>();
        (!keys.is_empty() && rest.is_empty()).then(|| Self(keys.iter().map(DataKey::new).collect()))
    }

    /// Derives the key for a new file that has this salt.
    pub(super) fn file_key(&self, salt: &[u8; KEY_LEN]) -> FileKey {
        self.0[0].file_key(salt)
    }

    /// Derives all possible keys for the file that has this salt. The most likely key comes first.
    pub(super) fn candidates(&self, salt: &[u8; KEY_LEN]) -> Vec<FileKey> {
        self.0.iter().map(|key| key.file_key(salt)).collect()
    }

    /// Returns whether there are old keys, which older files may still use.
    pub(super) fn has_old_keys(&self) -> bool {
        self.0.len() > 1
    }
}

impl FileKey {
    /// Encrypts a body in place.
    pub(super) fn seal(&self, ordinal: u64, body: &mut Vec<u8>) {
        self.seal_from(0, ordinal, body);
    }

    /// Encrypts `bytes[from..]` in place.
    pub(super) fn seal_from(&self, from: usize, ordinal: u64, bytes: &mut Vec<u8>) {
        let sealed = self.0.seal_in_place_separate_tag(nonce(ordinal), Aad::empty(), &mut bytes[from..]);
        bytes.extend(sealed.expect("a body is smaller than the limit of GCM").as_ref());
    }

    /// Decrypts a body in place. Returns `None` if the key or the ordinal is wrong, or the body has
    /// changed.
    pub(super) fn open<'a>(&self, ordinal: u64, body: &'a mut [u8]) -> Option<&'a [u8]> {
        self.0.open_in_place(nonce(ordinal), Aad::empty(), body).ok().map(|plain| &*plain)
    }
}

fn nonce(ordinal: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&ordinal.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_cannot_be_decrypted_with_a_wrong_key_or_nonce() {
        let key = |bits, salt| DataKey::new(&[bits; KEY_LEN]).file_key(&[salt; KEY_LEN]);
        let mut sealed = b"secret".to_vec();
        key(1, 1).seal(5, &mut sealed);
        assert_eq!(sealed.len(), 6 + TAG_LEN);
        for (bits, salt, ordinal, opens) in [(1, 1, 5, true), (2, 1, 5, false), (1, 2, 5, false), (1, 1, 6, false)] {
            let plain = key(bits, salt).open(ordinal, &mut sealed.clone()).map(<[u8]>::to_vec);
            assert_eq!(plain.is_some(), opens, "{bits} {salt} {ordinal}");
        }
    }
}
