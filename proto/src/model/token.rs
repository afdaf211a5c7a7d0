//! Join tokens in Docker's format, `SWMTKN-1-DIGEST-SECRET`. A new node uses the digest to check
//! the identity of the cluster before the node sends the secret. The secret determines the role of
//! the new node.

use std::fmt;
use std::str::FromStr;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::id::{self, ID_TEXT_LEN};

/// Prefix of every token. The number is the version of the format.
pub const TOKEN_PREFIX: &str = "SWMTKN-1";

/// Length of a digest in its text form. 256 bits need 50 digits in base 36.
pub(crate) const DIGEST_TEXT_LEN: usize = 50;

const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// SHA-256 of a root certificate in DER format. The hash is not taken over PEM, because one
/// certificate can have several PEM encodings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RootDigest([u8; 32]);

/// The secret part of a token: 128 random bits. `Debug` does not print it.
#[derive(Clone, Copy)]
pub struct TokenSecret(u128);

/// A join token.
#[derive(Clone, Copy)]
pub struct JoinToken {
    /// Digest of the cluster's root certificate.
    pub digest: RootDigest,
    /// Proves that the owner of the token may join.
    pub secret: TokenSecret,
}

/// A token as text, for comparison and transfer. `Debug` does not print the token.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenText(pub String);

/// The reason why a string is not a join token. The error does not contain the string, because the
/// string may contain a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text does not have the four parts of a token.
    #[error("read the join token: it must look like {TOKEN_PREFIX}-<digest>-<secret>, as `swarm join-token` prints it")]
    Shape,
    /// The digest is truncated or mistyped.
    #[error("read the join token: its third part must be {DIGEST_TEXT_LEN} characters of 0-9 and a-z; was it cut?")]
    Digest,
    /// The secret is truncated or mistyped.
    #[error("read the join token: its last part must be {ID_TEXT_LEN} characters of 0-9 and a-z; was it cut?")]
    Secret,
}

impl RootDigest {
    /// Returns the digest of one root certificate.
    #[must_use]
    pub fn of_der(der: &[u8]) -> Self {
        Self::of_ders([der])
    }

    /// Returns one digest for several root certificates. The digest depends on the order of the
    /// certificates.
    #[must_use]
    pub fn of_ders<'a>(ders: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let whole = ders.into_iter().fold(Sha256::new(), |sha, der| sha.chain_update(der));
        Self(whole.finalize().into())
    }

    /// Returns the digest as bytes, for a message.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        self.0.to_vec()
    }
}

impl fmt::Display for RootDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = [b'0'; DIGEST_TEXT_LEN];
        let mut number = self.0;
        for place in text.iter_mut().rev() {
            *place = DIGITS[usize::from(divide_by_36(&mut number))];
        }
        text.iter().try_for_each(|&b| write!(f, "{}", char::from(b)))
    }
}

impl FromStr for RootDigest {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        if text.len() != DIGEST_TEXT_LEN {
            return Err(TokenError::Digest);
        }
        let mut number = [0u8; 32];
        for byte in text.bytes() {
            let digit = DIGITS.iter().position(|&d| d == byte).and_then(|d| u8::try_from(d).ok());
            append_digit(&mut number, digit.ok_or(TokenError::Digest)?).ok_or(TokenError::Digest)?;
        }
        Ok(Self(number))
    }
}

/// Divides a big-endian number by 36 and returns the remainder.
fn divide_by_36(number: &mut [u8; 32]) -> u8 {
    let remainder = number.iter_mut().fold(0u16, |carry, byte| {
        let value = carry * 256 + u16::from(*byte);
        *byte = u8::try_from(value / 36).expect("a carry below 36 keeps the quotient below 256");
        value % 36
    });
    u8::try_from(remainder).expect("a remainder of 36 fits")
}

/// Multiplies a big-endian number by 36 and adds a digit. Returns `None` on overflow.
fn append_digit(number: &mut [u8; 32], digit: u8) -> Option<()> {
    let carry = number.as_chunks_mut().0.iter_mut().rev().fold(u128::from(digit), |carry, word| {
        let value = u128::from(u64::from_be_bytes(*word)) * 36 + carry;
        word.copy_from_slice(&value.to_be_bytes()[8..]);
        value >> 64
    });
    (carry == 0).then_some(())
}

impl TokenSecret {
    /// Creates a secret from random bits. They must come from a cryptographic random generator.
    #[must_use]
    pub const fn new(bits: u128) -> Self {
        Self(bits)
    }
}

/// Compares two secrets in constant time. The time reveals only whether their lengths differ.
#[must_use]
pub fn is_same_secret(one: impl AsRef<[u8]>, other: impl AsRef<[u8]>) -> bool {
    one.as_ref().ct_eq(other.as_ref()).into()
}

impl PartialEq for TokenSecret {
    /// Compares in constant time. A normal comparison takes longer if more bytes are correct, and
    /// this would help an attacker to guess the secret.
    fn eq(&self, other: &Self) -> bool {
        self.0.to_be_bytes().ct_eq(&other.0.to_be_bytes()).into()
    }
}

impl Eq for TokenSecret {}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(..)")
    }
}

impl fmt::Debug for TokenText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenText(..)")
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{TOKEN_PREFIX}-{}-..", self.digest)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{TOKEN_PREFIX}-{}-{}", self.digest, id::to_text(self.secret.0))
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let rest = text.trim().strip_prefix(TOKEN_PREFIX).and_then(|rest| rest.strip_prefix('-'));
        let (digest, secret) = rest.and_then(|rest| rest.split_once('-')).ok_or(TokenError::Shape)?;
        let digest = digest.parse()?;
        let secret = id::from_text(secret).map(TokenSecret).ok_or(TokenError::Secret)?;
        Ok(Self { digest, secret })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn printed_join_token_can_be_parsed_again(digest: [u8; 32], secret: u128) {
            let token = JoinToken { digest: RootDigest(digest), secret: TokenSecret::new(secret) };
            let text = token.to_string();
            prop_assert_eq!(text.len(), TOKEN_PREFIX.len() + 1 + DIGEST_TEXT_LEN + 1 + ID_TEXT_LEN);
            let read: JoinToken = text.parse().unwrap();
            prop_assert_eq!(read.digest, token.digest);
            prop_assert!(read.secret == token.secret && read.secret != TokenSecret::new(!secret));
        }

        #[test]
        fn parser_does_not_panic_on_any_text(text in ".{0,120}") {
            let _ = text.parse::<JoinToken>();
            let _ = format!("{TOKEN_PREFIX}-{text}").parse::<JoinToken>();
        }
    }

    fn refusal(text: &str) -> TokenError {
        text.parse::<JoinToken>().unwrap_err()
    }

    #[test]
    fn error_says_which_part_of_the_join_token_is_malformed() {
        let good = JoinToken { digest: RootDigest::of_der(b"root"), secret: TokenSecret::new(7) }.to_string();
        assert_eq!(refusal(""), TokenError::Shape);
        assert_eq!(refusal("SWMTKN-2-abc-def"), TokenError::Shape);
        assert_eq!(refusal(&good[..40]), TokenError::Shape);
        assert_eq!(refusal(&good[..good.len() - 1]), TokenError::Secret);
        assert_eq!(refusal(&good.replacen("SWMTKN-1-", "SWMTKN-1-a", 1)), TokenError::Digest);
        assert_eq!(refusal(&format!("{TOKEN_PREFIX}-{}-{}", "z".repeat(50), "0".repeat(25))), TokenError::Digest);
        assert!(format!("  {good}\n").parse::<JoinToken>().is_ok());
    }

    #[test]
    fn debug_output_hides_the_secret() {
        let token = JoinToken { digest: RootDigest::of_der(b"root"), secret: TokenSecret::new(u128::MAX) };
        let shown = format!("{token:?} {:?} {:?}", token.secret, TokenText(token.to_string()));
        assert!(!shown.contains(&id::to_text(u128::MAX)));
    }
}
