//! The SHA-256 that names a blob or a file of a repository.

use std::fmt;
use std::str::FromStr;

use ring::digest::{Digest, SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::error::{RepoError, Result};

/// The id of a snapshot or of other content. Its text has 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContentId(pub(crate) [u8; 32]);

impl ContentId {
    /// Returns the id of `content`.
    pub fn of(content: &[u8]) -> Self {
        Self::from_digest(digest(&SHA256, content))
    }

    /// Returns the first eight digits, which restic also shows.
    pub fn short(&self) -> String {
        hex::encode(self.0)[..8].to_owned()
    }

    pub(super) fn from_digest(digest: Digest) -> Self {
        Self(digest.as_ref().try_into().expect("a SHA-256 has 32 bytes"))
    }

    pub(crate) fn random() -> Self {
        Self(random())
    }
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random numbers");
    bytes
}

impl FromStr for ContentId {
    type Err = RepoError;

    fn from_str(text: &str) -> Result<Self> {
        if text.len() != 64 || !text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(RepoError::invalid("an id must have 64 hexadecimal digits"));
        }
        let value = |digit: u8| if digit <= b'9' { digit - b'0' } else { digit - b'a' + 10 };
        let digits = text.as_bytes();
        Ok(Self(std::array::from_fn(|index| value(digits[2 * index]) << 4 | value(digits[2 * index + 1]))))
    }
}

impl fmt::Display for ContentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&hex::encode(self.0))
    }
}

impl fmt::Debug for ContentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}

impl Serialize for ContentId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(self.0))
    }
}

impl<'de> Deserialize<'de> for ContentId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}
