//! Ids of 128 random bits. Their text form is always 25 digits in base 36. So sorting ids as text
//! gives the same order as sorting them as numbers.

use std::fmt;
use std::str::FromStr;

/// Length of an id in its text form. 128 bits need 25 digits in base 36.
pub const ID_TEXT_LEN: usize = 25;

/// Minimum length of an id prefix. Ordinary names, such as `db` and `dns`, often begin an id.
pub const ID_PREFIX_MIN: usize = 4;

/// Metadata with which a call that only reads accepts shorter id prefixes.
pub const SHORT_IDS_HEADER: &str = "short-ids";

const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// The text or the bytes are not a valid id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parse id {text:?}: an id is {ID_TEXT_LEN} characters of 0-9 and a-z")]
pub struct ParseIdError {
    /// The invalid text, or the bytes in hexadecimal form.
    pub text: String,
}

/// Returns the text form of an id.
#[must_use]
pub fn to_text(mut number: u128) -> String {
    let mut text = [b'0'; ID_TEXT_LEN];
    // Dividing a 128-bit number is slow, so extract 12 digits with each division. Twelve is the
    // most that fits into a `u64`.
    const CHUNK_DIGITS: usize = 12;
    const CHUNK_BASE: u128 = 36u128.pow(12);
    for chunk in text.rchunks_mut(CHUNK_DIGITS) {
        let mut rest = u64::try_from(number % CHUNK_BASE).unwrap_or_default();
        number /= CHUNK_BASE;
        for place in chunk.iter_mut().rev() {
            *place = usize::try_from(rest % 36).map_or(b'0', |digit| DIGITS[digit]);
            rest /= 36;
        }
    }
    std::str::from_utf8(&text).unwrap_or_default().to_owned()
}

/// Parses the text form of an id.
pub(super) fn from_text(text: &str) -> Option<u128> {
    if text.len() != ID_TEXT_LEN {
        return None;
    }
    text.bytes().try_fold(0u128, |number, byte| number.checked_mul(36)?.checked_add(digit_value(byte)?))
}

fn digit_value(byte: u8) -> Option<u128> {
    char::from(byte).to_digit(36).filter(|_| !byte.is_ascii_uppercase()).map(u128::from)
}

/// Returns the smallest and the largest number whose text form begins with `prefix`. Returns `None`
/// if no id can begin with `prefix`.
#[must_use]
pub fn prefix_range(prefix: &str) -> Option<(u128, u128)> {
    let digits: Option<Vec<u128>> = prefix.bytes().map(digit_value).collect();
    let digits = digits.filter(|d| !d.is_empty() && d.len() <= ID_TEXT_LEN)?;
    let fill = |rest: u128| -> u128 {
        let padded = digits.iter().copied().chain(std::iter::repeat(rest)).take(ID_TEXT_LEN);
        padded.fold(0u128, |number, digit| number.saturating_mul(36).saturating_add(digit))
    };
    Some((fill(0), fill(35)))
}

/// The 128 bits of an id as two `u64` values. The upper half comes first, so the derived `Ord`
/// sorts numerically. A single `u128` would need 16-byte alignment and add 40 bytes of padding to
/// each task. That matters in a cluster with a million tasks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Halves(u64, u64);

impl Halves {
    #[expect(clippy::cast_possible_truncation, reason = "takes the lower word; `try_from` is not const")]
    const fn of(bits: u128) -> Self {
        Self((bits >> 64) as u64, bits as u64)
    }

    const fn join(self) -> u128 {
        ((self.0 as u128) << 64) | self.1 as u128
    }
}

macro_rules! typed_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Halves);

        impl $name {
            /// Creates an id from random bits.
            #[must_use]
            pub const fn new(bits: u128) -> Self {
                Self(Halves::of(bits))
            }

            /// Returns the id as a number.
            #[must_use]
            pub const fn bits(self) -> u128 {
                self.0.join()
            }

            /// Returns the id in the wire format: 16 bytes, big-endian.
            #[must_use]
            pub fn to_bytes(self) -> Vec<u8> {
                self.bits().to_be_bytes().to_vec()
            }

            /// Reads an id in the wire format.
            ///
            /// # Errors
            /// If there are not exactly 16 bytes.
            pub fn from_bytes(bytes: &[u8]) -> Result<Self, ParseIdError> {
                let array: [u8; 16] = bytes.try_into().map_err(|_| ParseIdError { text: format!("{bytes:02x?}") })?;
                Ok(Self::new(u128::from_be_bytes(array)))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&to_text(self.bits()))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&to_text(self.bits()))
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                from_text(text).map(Self::new).ok_or_else(|| ParseIdError { text: text.to_owned() })
            }
        }
    };
}

typed_id!(
    /// Id of a cluster. Certificates contain it as O (organization).
    ClusterId
);
typed_id!(
    /// Id of a node. The node's certificate contains the id as CN (common name).
    NodeId
);
typed_id!(
    /// Id of a service.
    ServiceId
);
typed_id!(
    /// Id of a config, a secret or another named object.
    ObjectId
);
typed_id!(
    /// Id of a task.
    TaskId
);
typed_id!(
    /// Id of a session between an agent and the leader.
    SessionId
);
typed_id!(
    /// Id of a move of volumes.
    VolumeMoveId
);
typed_id!(
    /// The id of an API token.
    ApiTokenId
);

impl TaskId {
    /// Returns the id of the task's container: the task id in hexadecimal, written twice, because
    /// programs expect 64 digits. The container id must be a different string than the task id.
    /// Otherwise, `docker inspect TASK_ID` would find the container instead of the task.
    #[must_use]
    pub fn container_id(self) -> String {
        self.container_id_prefix().repeat(2)
    }

    /// Returns the first half of [`Self::container_id`]. Release d8809833 uses it as the whole id,
    /// so a search by prefix finds the containers of both versions.
    #[must_use]
    pub fn container_id_prefix(self) -> String {
        format!("{:032x}", self.bits())
    }

    /// Returns every id that the task's container can have, newest format first. Containers of
    /// earlier releases keep running after an upgrade.
    #[must_use]
    pub fn container_ids(self) -> [String; 3] {
        [self.container_id(), self.container_id_prefix(), self.to_string()]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn serialized_id_can_be_parsed_again(bits: u128) {
            let id = TaskId::new(bits);
            prop_assert_eq!(id.to_string().parse::<TaskId>(), Ok(id));
            prop_assert_eq!(TaskId::from_bytes(&id.to_bytes()), Ok(id));
        }

        #[test]
        fn sorting_ids_as_text_or_as_numbers_gives_the_same_order(a: u128, b: u128) {
            prop_assert_eq!(to_text(a).cmp(&to_text(b)), a.cmp(&b));
        }

        #[test]
        fn id_range_for_a_prefix_contains_only_ids_with_that_prefix(bits: u128, other: u128, length in 1usize..=25) {
            let prefix = to_text(bits)[..length].to_owned();
            let (low, high) = prefix_range(&prefix).unwrap();
            prop_assert!((low..=high).contains(&bits));
            prop_assert_eq!((low..=high).contains(&other), to_text(other).starts_with(&prefix));
        }
    }

    #[test]
    fn invalid_id_is_refused() {
        for text in ["", "abc", "A000000000000000000000000", "zzzzzzzzzzzzzzzzzzzzzzzzz", "-000000000000000000000000"] {
            assert!(text.parse::<NodeId>().is_err(), "{text}");
        }
    }
}
