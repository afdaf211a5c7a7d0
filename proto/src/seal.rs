//! Encrypts secrets on disk with AES-256-GCM. The key is stored elsewhere. Each secret is bound to
//! a `purpose` string (the additional authenticated data), and can be decrypted only with the same
//! purpose.

use ring::aead::{self, AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use zeroize::{Zeroize, Zeroizing};

/// Length of a key in bytes.
pub const KEY_LEN: usize = 32;

/// Length of the random nonce in bytes. A node performs only a few hundred encryptions in its
/// lifetime, so a repeated nonce is extremely unlikely.
pub const NONCE_LEN: usize = aead::NONCE_LEN;

/// The key that encrypts the secrets of one node. On disk, this key is itself encrypted with the
/// unlock key. The key is erased from memory on drop.
#[derive(Clone, PartialEq, Eq)]
pub struct NodeKey([u8; KEY_LEN]);

impl NodeKey {
    /// Creates a key from random bytes.
    #[must_use]
    pub const fn new(bytes: [u8; KEY_LEN]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes, so that the key itself can be encrypted.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; KEY_LEN] {
        &self.0
    }
}

impl Drop for NodeKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl std::fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeKey(..)")
    }
}

/// Encrypts a secret. [`open`] decrypts it and needs the same key and purpose.
///
/// # Panics
/// Never: secrets are much shorter than the GCM message size limit.
#[must_use]
pub fn seal(key: &[u8; KEY_LEN], purpose: &str, nonce: [u8; NONCE_LEN], secret: &[u8]) -> Vec<u8> {
    seal_parts(key, purpose, nonce, &[secret])
}

/// Does the same as [`seal`] for a secret that consists of several parts.
///
/// # Panics
/// Never: secrets are much shorter than the GCM message size limit.
#[must_use]
pub fn seal_parts(key: &[u8; KEY_LEN], purpose: &str, nonce: [u8; NONCE_LEN], parts: &[&[u8]]) -> Vec<u8> {
    // Allocate the whole size at once. A reallocation would leave an unencrypted copy in memory.
    let length = parts.iter().map(|part| part.len()).sum::<usize>();
    let mut sealed = Vec::with_capacity(NONCE_LEN + length + AES_256_GCM.tag_len());
    sealed.extend_from_slice(&nonce);
    parts.iter().for_each(|part| sealed.extend_from_slice(part));
    let unique = Nonce::assume_unique_for_key(nonce);
    let tag = cipher(key)
        .seal_in_place_separate_tag(unique, Aad::from(purpose.as_bytes()), &mut sealed[NONCE_LEN..])
        .expect("a secret is much shorter than the GCM message size limit");
    sealed.extend_from_slice(tag.as_ref());
    sealed
}

/// Decrypts a secret. Returns `None` if the key or the purpose differs, or if the data was changed.
#[must_use]
pub fn open(key: &[u8; KEY_LEN], purpose: &str, sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
    let mut body = Zeroizing::new(body.to_vec());
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let len = cipher(key).open_in_place(nonce, Aad::from(purpose.as_bytes()), &mut body).ok()?.len();
    body.truncate(len);
    Some(body)
}

fn cipher(key: &[u8; KEY_LEN]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("the key has the cipher's length"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modified_ciphertext_cannot_be_decrypted() {
        let sealed = seal(&[1; KEY_LEN], "tls", [9; NONCE_LEN], b"secret");
        assert_eq!(open(&[1; KEY_LEN], "tls", &sealed).unwrap().as_slice(), b"secret");
        assert!(!sealed.windows(6).any(|part| part == b"secret"));
        assert!(open(&[2; KEY_LEN], "tls", &sealed).is_none());
        assert!(open(&[1; KEY_LEN], "raft", &sealed).is_none());
        for place in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[place] ^= 1;
            assert!(open(&[1; KEY_LEN], "tls", &changed).is_none(), "{place}");
        }
        assert!(
            open(&[1; KEY_LEN], "tls", &sealed[..NONCE_LEN + 3]).is_none() && open(&[1; KEY_LEN], "", &[]).is_none()
        );
    }
}
