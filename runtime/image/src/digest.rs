//! Digests, which identify all content of the image store.

use std::fmt;

use ring::digest::{Context, SHA256, SHA512};
use serde::{Deserialize, Serialize};
use skep_image_reference::{ImageReference, is_digest};

use crate::error::ImageError;

/// Number of hex digits of a SHA-256 digest.
const SHA256_DIGITS: usize = 64;
/// Number of hex digits of a SHA-512 digest.
const SHA512_DIGITS: usize = 128;
/// Number of digits of a short id, as in Docker.
const SHORT_DIGITS: usize = 12;

/// A valid digest: `sha256:` with 64 lowercase hex digits, or `sha512:` with 128. The number of
/// digits identifies the algorithm. So the digits alone can be used as a file name.
///
/// Skep identifies its own content by SHA-256. Content from a registry can also have a SHA-512
/// digest.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest {
    hex: String,
}

/// The error for a text that is not a valid digest.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("read the digest {text:?}: it is neither sha256: with 64 nor sha512: with 128 hex digits")]
pub struct InvalidDigest {
    text: String,
}

impl Digest {
    /// Parses `sha256:…` or `sha512:…`. Registries use no other algorithms.
    ///
    /// # Errors
    /// If the text is not a valid digest.
    pub fn parse(text: &str) -> Result<Self, InvalidDigest> {
        match text.split_once(':') {
            Some((_, hex)) if is_digest(text) => Ok(Self { hex: hex.to_owned() }),
            _ => Err(InvalidDigest { text: text.chars().take(150).collect() }),
        }
    }

    /// Returns the digest in an image reference, if the reference has one.
    #[must_use]
    pub(crate) fn of_reference(reference: &ImageReference) -> Option<Self> {
        Self::parse(reference.digest()?).ok()
    }

    /// Parses a digest that has no algorithm prefix, as in file names.
    pub(crate) fn from_hex(hex: &str) -> Result<Self, InvalidDigest> {
        Self::parse(&format!("{}:{hex}", algorithm(hex)))
    }

    /// Returns the SHA-256 of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let mut hasher = Hasher::new();
        hasher.update(bytes);
        hasher.finish()
    }

    /// Returns the digest of `bytes`, computed with the same algorithm as `self`, so that the two
    /// digests can be compared.
    pub(crate) fn same_kind_of(&self, bytes: &[u8]) -> Self {
        let mut hasher = Hasher::like(self);
        hasher.update(bytes);
        hasher.finish()
    }

    /// Checks that `found`, the digest of the content that `what` describes, is this digest.
    pub(crate) fn verify(&self, found: &Self, what: impl fmt::Display) -> Result<(), ImageError> {
        if self == found {
            return Ok(());
        }
        Err(ImageError::WrongDigest { what: what.to_string(), expected: self.to_string(), found: found.to_string() })
    }

    /// Returns whether this is a SHA-256 digest.
    pub(crate) fn is_sha256(&self) -> bool {
        self.hex.len() == SHA256_DIGITS
    }

    /// Returns the name of the algorithm.
    pub(crate) fn algorithm(&self) -> &'static str {
        algorithm(&self.hex)
    }

    /// Returns the hex digits.
    #[must_use]
    pub fn hex(&self) -> &str {
        &self.hex
    }

    /// Returns the first 12 hex digits, for messages.
    #[must_use]
    pub fn short(&self) -> &str {
        &self.hex[..SHORT_DIGITS]
    }
}

fn algorithm(hex: &str) -> &'static str {
    if hex.len() == SHA512_DIGITS { "sha512" } else { "sha256" }
}

impl fmt::Display for Digest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.algorithm(), self.hex)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.algorithm(), self.hex)
    }
}

impl TryFrom<String> for Digest {
    type Error = InvalidDigest;
    fn try_from(text: String) -> Result<Self, InvalidDigest> {
        Self::parse(&text)
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.to_string()
    }
}

/// Computes the digest of content that arrives in several parts. Uses `ring`, because its assembly
/// code reaches 1 GB/s even in debug builds.
pub(crate) struct Hasher {
    context: Context,
}

impl Hasher {
    /// Creates a hasher for SHA-256.
    pub(crate) fn new() -> Self {
        Self { context: Context::new(&SHA256) }
    }

    /// Creates a hasher with the algorithm of `digest`.
    pub(crate) fn like(digest: &Digest) -> Self {
        Self { context: Context::new(if digest.is_sha256() { &SHA256 } else { &SHA512 }) }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
    }

    pub(crate) fn finish(self) -> Digest {
        Digest { hex: hex::encode(self.context.finish()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OF_NOTHING: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn empty_input_has_the_known_sha256_digest() {
        assert_eq!(Digest::of(b"").to_string(), OF_NOTHING);
        assert_eq!(Digest::parse(OF_NOTHING).unwrap().short(), "e3b0c44298fc");
    }

    #[test]
    fn sha512_is_recognised_by_its_length() {
        let long = Digest::parse(&format!("sha512:{}", "0f".repeat(64))).unwrap();
        assert_eq!(Digest::from_hex(long.hex()).unwrap(), long);
        let computed = long.same_kind_of(b"abc").to_string();
        assert!(computed.starts_with("sha512:ddaf35a193617abacc417349ae20413112e6fa4e89a97ea2"), "{computed}");
        assert_eq!(Digest::of(b"a").same_kind_of(b""), Digest::parse(OF_NOTHING).unwrap());
    }

    #[test]
    fn invalid_digests_are_refused() {
        let upper = OF_NOTHING.to_uppercase();
        let slash = OF_NOTHING.replace("855", "8/5");
        let md5 = OF_NOTHING.replace("sha256", "md5");
        let short = OF_NOTHING.replace("sha256", "sha512");
        let texts = ["", ":", "md5:", "sha256:", "sha512:00", "e3b0", "sha256:../../etc/passwd"];
        for text in texts.into_iter().chain([&OF_NOTHING[..70], &upper, &slash, &md5, &short]) {
            assert!(Digest::parse(text).is_err(), "{text}");
        }
    }
}
