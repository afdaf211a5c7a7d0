//! Derives short, stable names from descriptions.

use ring::digest::{SHA256, digest};

/// Returns the first `digits` hex digits of the SHA-256 of `description`. Later versions recognise
/// interfaces and rules by this value, so it must not change.
pub(crate) fn fingerprint(description: impl AsRef<[u8]>, digits: usize) -> String {
    let mut hex = hex::encode(digest(&SHA256, description.as_ref()));
    hex.truncate(digits);
    hex
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_is_the_start_of_the_sha256() {
        assert_eq!(fingerprint("abc", 11), "ba7816bf8f0");
    }
}
