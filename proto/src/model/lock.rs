//! Autolock: the unlock key `SWMKEY-1-...` encrypts the keys of the managers. Unlock keys have the
//! same format as in Docker.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use sha2::{Digest, Sha256};
use zeroize::{Zeroize, Zeroizing};

use super::cluster::ClusterEpoch;

/// Prefix of every unlock key. The number is the version of the format.
pub(crate) const UNLOCK_PREFIX: &str = "SWMKEY-1-";

/// Length of an unlock key in bytes.
pub(crate) const UNLOCK_KEY_LEN: usize = 32;

/// Maximum number of previous unlock keys that the swarm stores. A manager that was offline during
/// a key rotation can only be unlocked with its old key. If neither the swarm nor the operator
/// still has that key, the manager must join again.
const PREVIOUS_KEYS_MAX: usize = 8;

/// The key that unlocks managers. The key is erased from memory on drop. `Debug` prints only the
/// key's id.
#[derive(Clone, PartialEq, Eq)]
pub struct UnlockKey([u8; UNLOCK_KEY_LEN]);

/// Identifies an unlock key without revealing it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId([u8; 4]);

/// The autolock setting of a cluster and its unlock keys.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Autolock {
    /// A counter that is incremented on every key change. When a manager replays old Raft log
    /// entries, it uses this counter to ignore stale settings.
    pub version: u64,
    /// The current key. `None` if autolock is off.
    pub key: Option<UnlockKey>,
    /// Previous keys, newest first.
    pub previous_keys: Vec<UnlockKey>,
}

/// The reason why a string is not an unlock key. The error does not contain the string, because the
/// string may be a real key with a typing error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnlockKeyError {
    /// The prefix is wrong.
    #[error("read the unlock key: it must look like {UNLOCK_PREFIX}<43 characters>, as `swarm unlock-key` prints it")]
    Shape,
    /// The part after the prefix is not 32 bytes in Base64.
    #[error(
        "read the unlock key: after {UNLOCK_PREFIX} there must be 43 characters of A-Z, a-z, 0-9, + and /; was it cut?"
    )]
    Body,
}

/// The text is not the id of an unlock key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("read {text:?} as the id of an unlock key: it has 8 characters of 0-9 and a-f")]
pub struct KeyIdError {
    text: String,
}

impl UnlockKey {
    /// Creates an unlock key from random bytes. They must come from a cryptographic random
    /// generator.
    #[must_use]
    pub const fn new(bytes: [u8; UNLOCK_KEY_LEN]) -> Self {
        Self(bytes)
    }

    /// Creates an unlock key from received bytes. Returns `None` if the length is wrong.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Returns the bytes of the key, for encryption, storage, or a message to a manager.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; UNLOCK_KEY_LEN] {
        &self.0
    }

    /// Returns the id of the key.
    ///
    /// # Panics
    /// Never: a hash is longer than an id.
    #[must_use]
    pub fn id(&self) -> KeyId {
        let hash = Sha256::new().chain_update(b"skep unlock key").chain_update(self.0).finalize();
        KeyId(*hash.first_chunk().expect("a SHA-256 has more than four bytes"))
    }
}

impl Drop for UnlockKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UnlockKey({})", self.id())
    }
}

impl fmt::Display for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{UNLOCK_PREFIX}{}", Zeroizing::new(STANDARD_NO_PAD.encode(self.0)).as_str())
    }
}

impl FromStr for UnlockKey {
    type Err = UnlockKeyError;

    fn from_str(text: &str) -> Result<Self, UnlockKeyError> {
        let body = text.trim().strip_prefix(UNLOCK_PREFIX).ok_or(UnlockKeyError::Shape)?;
        let bytes = STANDARD_NO_PAD.decode(body).map(Zeroizing::new).map_err(|_| UnlockKeyError::Body)?;
        Self::from_bytes(&bytes).ok_or(UnlockKeyError::Body)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for KeyId {
    type Err = KeyIdError;

    fn from_str(text: &str) -> Result<Self, KeyIdError> {
        let number = u32::from_str_radix(text, 16).ok().filter(|_| text.len() == 8 && !text.starts_with('+'));
        number.map(|number| Self(number.to_be_bytes())).ok_or_else(|| KeyIdError { text: text.to_owned() })
    }
}

impl fmt::Debug for Autolock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Autolock").field("version", &self.version).field("key", &self.key).finish_non_exhaustive()
    }
}

impl Autolock {
    /// Returns a copy of this setting with `key` as the new unlock key. If `key` is `None`,
    /// autolock is turned off. The version is incremented, so that all managers apply the change.
    #[must_use]
    pub fn with_key(&self, key: Option<UnlockKey>) -> Self {
        let previous_keys = self.key.iter().chain(&self.previous_keys).take(PREVIOUS_KEYS_MAX).cloned().collect();
        Self { version: self.version + 1, key, previous_keys }
    }

    /// Returns a copy of this setting with autolock turned on or off. `new_key` is used only if
    /// this call turns autolock on. If nothing changes, the version stays the same.
    #[must_use]
    pub fn with_enabled(&self, on: bool, new_key: UnlockKey) -> Self {
        match (on, self.key.is_some()) {
            (true, false) => self.with_key(Some(new_key)),
            (false, true) => self.with_key(None),
            _ => self.clone(),
        }
    }

    /// Returns a copy of this setting for a new cluster epoch. Its version is higher than every
    /// version from the previous epoch.
    #[must_use]
    pub fn in_epoch(&self, epoch: ClusterEpoch) -> Self {
        Self { version: epoch.0.max(self.version + 1), ..self.clone() }
    }

    /// Finds an unlock key by its id. The result can be the current key or a previous key.
    #[must_use]
    pub fn find(&self, id: KeyId) -> Option<&UnlockKey> {
        self.key.iter().chain(&self.previous_keys).find(|key| key.id() == id)
    }

    /// Returns a copy of this setting without the previous keys. The copy is sent to a joining
    /// manager, which does not need them.
    #[must_use]
    pub fn without_previous_keys(&self) -> Self {
        Self { previous_keys: Vec::new(), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn printed_unlock_key_can_be_parsed_again(bytes: [u8; 32]) {
            let key = UnlockKey::new(bytes);
            let text = key.to_string();
            prop_assert_eq!(text.len(), UNLOCK_PREFIX.len() + 43);
            prop_assert_eq!(text.parse::<UnlockKey>().unwrap(), key.clone());
            prop_assert_eq!(key.id().to_string().parse::<KeyId>().unwrap(), key.id());
            let shown = format!("{key:?}");
            prop_assert!(!shown.contains(&text[UNLOCK_PREFIX.len()..]));
        }

        #[test]
        fn parser_does_not_panic_on_any_text(text in ".{0,80}") {
            let _ = text.parse::<UnlockKey>();
            let _ = format!("{UNLOCK_PREFIX}{text}").parse::<UnlockKey>();
            let _ = text.parse::<KeyId>();
        }
    }

    #[test]
    fn malformed_unlock_key_is_refused() {
        let text = UnlockKey::new([7; 32]).to_string();
        assert!(format!(" {text}\n").parse::<UnlockKey>().is_ok());
        assert_eq!(text[..text.len() - 1].parse::<UnlockKey>(), Err(UnlockKeyError::Body));
        assert_eq!("SWMTKN-1-x-y".parse::<UnlockKey>(), Err(UnlockKeyError::Shape));
        assert_eq!("".parse::<UnlockKey>(), Err(UnlockKeyError::Shape));
        for text in ["", "+1234567", "abc", "abcdefgh", "123456789"] {
            assert!(text.parse::<KeyId>().is_err(), "{text}");
        }
    }

    #[test]
    fn changing_the_unlock_key_increments_the_version() {
        let key = |number| UnlockKey::new([number; 32]);
        let off = Autolock::default();
        assert_eq!(off.with_enabled(false, key(1)), off);
        let on = off.with_enabled(true, key(1));
        assert_eq!((on.version, on.key.clone(), on.previous_keys.len()), (1, Some(key(1)), 0));
        assert_eq!(on.with_enabled(true, key(2)), on, "autolock was already on");
        let rotated = on.with_key(Some(key(2)));
        let off = rotated.with_enabled(false, key(3));
        assert_eq!((off.version, off.key.clone(), off.previous_keys.clone()), (3, None, vec![key(2), key(1)]));
        assert_eq!(off.find(key(1).id()), Some(&key(1)));
        assert_eq!(off.find(key(9).id()), None);
        let many = (10..40).fold(off, |lock, number| lock.with_key(Some(key(number))));
        assert_eq!((many.previous_keys.len(), many.previous_keys[0].clone()), (PREVIOUS_KEYS_MAX, key(38)));
        assert!(many.without_previous_keys().previous_keys.is_empty());
        assert_eq!(many.in_epoch(ClusterEpoch(1)), Autolock { version: many.version + 1, ..many.clone() });
        assert_eq!(Autolock::default().in_epoch(ClusterEpoch(9_000)).version, 9_000);
    }
}
