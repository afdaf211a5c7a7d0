//! The format of `lock.json`.

use serde_json::{Value, json};
use skep_proto::model::{KeyId, UnlockKey};
use skep_proto::seal::{self, NONCE_LEN, NodeKey};

/// The current version of the format.
const FORMAT: u64 = 1;

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockFile {
    /// Version of the last autolock change that this node has stored.
    pub version: u64,
    /// The encrypted node key, while autolock is on.
    pub sealed: Option<SealedKey>,
}

/// The node key, encrypted with an unlock key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedKey {
    /// Id of the unlock key.
    pub unlock_key_id: KeyId,
    /// The encrypted bytes.
    pub bytes: Vec<u8>,
}

impl SealedKey {
    /// Encrypts the node key.
    #[must_use]
    pub fn new(node_key: &NodeKey, unlock_key: &UnlockKey, nonce: [u8; NONCE_LEN]) -> Self {
        let bytes = seal::seal(unlock_key.as_bytes(), PURPOSE, nonce, node_key.as_bytes());
        Self { unlock_key_id: unlock_key.id(), bytes }
    }

    /// Decrypts the node key. Returns `None` if the unlock key is wrong or the data was changed.
    #[must_use]
    pub fn open(&self, unlock_key: &UnlockKey) -> Option<NodeKey> {
        let bytes = seal::open(unlock_key.as_bytes(), PURPOSE, &self.bytes)?;
        bytes.as_slice().try_into().ok().map(NodeKey::new)
    }
}

/// Context string for encrypting the node key. Decryption must use the same string.
const PURPOSE: &str = "skep node key";

impl LockFile {
    /// Returns the file's content as JSON.
    ///
    /// # Panics
    /// Never: the content is always valid JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut value = json!({ "format": FORMAT, "version": self.version });
        if let Some(SealedKey { unlock_key_id, bytes }) = &self.sealed {
            value["unlock_key"] = json!(unlock_key_id.to_string());
            value["node_key"] = json!(hex::encode(bytes));
        }
        serde_json::to_vec_pretty(&value).expect("numbers and strings are always valid JSON")
    }

    /// Reads the file's content.
    ///
    /// # Errors
    /// Returns a description of the problem.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let value: Value = serde_json::from_slice(bytes).map_err(|_| "it is damaged")?;
        match value["format"].as_u64() {
            Some(FORMAT) => {}
            Some(_) => return Err("it was written by a newer skep"),
            None => return Err("it is damaged"),
        }
        let version = value["version"].as_u64().ok_or("it has no version")?;
        let sealed = match (value["unlock_key"].as_str(), value["node_key"].as_str()) {
            (None, None) => None,
            (Some(unlock_key_id), Some(bytes)) => {
                let unlock_key_id = unlock_key_id.parse().map_err(|_| "the id of its unlock key is damaged")?;
                Some(SealedKey { unlock_key_id, bytes: hex::decode(bytes).map_err(|_| "its key is damaged")? })
            }
            _ => return Err("one of its two keys is missing"),
        };
        Ok(Self { version, sealed })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn file() -> LockFile {
        let sealed = SealedKey::new(&NodeKey::new([1; 32]), &UnlockKey::new([2; 32]), [3; NONCE_LEN]);
        LockFile { version: 7, sealed: Some(sealed) }
    }

    #[test]
    fn autolock_file_can_be_decrypted_only_with_its_unlock_key() {
        for file in [file(), LockFile { version: 8, sealed: None }, LockFile::default()] {
            assert_eq!(LockFile::decode(&file.encode()), Ok(file));
        }
        let sealed = file().sealed.unwrap();
        assert_eq!(sealed.open(&UnlockKey::new([2; 32])), Some(NodeKey::new([1; 32])));
        assert_eq!(sealed.open(&UnlockKey::new([9; 32])), None);
        let text = String::from_utf8(file().encode()).unwrap();
        assert!(
            !text.contains(&hex::encode([1; 32])) && text.contains(&UnlockKey::new([2; 32]).id().to_string()),
            "{text}"
        );
    }

    #[test]
    fn error_for_a_damaged_lock_file_describes_the_damage() {
        let cases = [
            ("{", "damaged"),
            ("{}", "damaged"),
            (r#"{"format":2}"#, "newer"),
            (r#"{"format":1}"#, "no version"),
            (r#"{"format":1,"version":1,"node_key":"00"}"#, "one of its two keys"),
            (r#"{"format":1,"version":1,"unlock_key":"0000000g","node_key":"00"}"#, "id"),
            (r#"{"format":1,"version":1,"unlock_key":"00000000","node_key":"0"}"#, "key is damaged"),
        ];
        for (text, words) in cases {
            let problem = LockFile::decode(text.as_bytes()).unwrap_err();
            assert!(problem.contains(words), "{text}: {problem}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_the_decoder_panic(text in "\\PC{0,20}") {
            let _ = LockFile::decode(text.as_bytes());
        }
    }
}
