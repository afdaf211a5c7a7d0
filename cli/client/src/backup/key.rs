//! The secret that encrypts a backup. It is either a generated recovery key, or a key or passphrase
//! that the user provides in a file.

use std::num::NonZeroU32;
use std::path::Path;

use anyhow::{Context, bail};
use ring::pbkdf2::{PBKDF2_HMAC_SHA256, derive as pbkdf2};
use ring::rand::{SecureRandom, SystemRandom};
use skep_proto::model::recovery_key::{spellings, to_store};
use zeroize::Zeroizing;

use super::format::FileHeader;
use crate::key_file::read_key;

/// Length of a salt in bytes.
pub(super) const SALT_LEN: usize = 32;

/// Number of hash rounds that turn a passphrase into a key. With this many rounds, each guess costs
/// an attacker a third of a second. *Source*: OWASP's recommendation for PBKDF2 with SHA-256.
const ROUNDS: u32 = 600_000;

/// Number of hash rounds for a generated key. Few rounds are enough, because nobody can guess its
/// 160 random bits.
const ROUNDS_GENERATED: u32 = 1_000;

/// Prefix of every generated key.
const PREFIX: &str = "skepbak";

/// Characters of a generated key. The letters i, l, o and u are missing, because people easily
/// confuse them with other characters.
const ALPHABET: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";

/// Number of random characters in a generated key. Each character has 5 bits.
const DIGITS: usize = 32;

/// Minimum length of a secret, in characters.
const SECRET_LEN_MIN: usize = 12;

/// The secret as text. Its memory is overwritten on drop. The type does not implement `Debug`, so
/// the secret cannot be logged.
pub(super) struct Secret(Zeroizing<String>);

/// The values that are derived from the secret for one backup file.
pub(super) struct DerivedKey {
    /// Encryption key.
    pub(super) key: Zeroizing<[u8; 32]>,
    /// Key check value, which is stored in the file header to detect a wrong key.
    pub(super) check: [u8; 16],
}

impl Secret {
    /// Creates a secret from a string. If the string is a generated key, it is normalized, because
    /// users may copy keys by hand. Normalization ignores letter case and separators, and treats
    /// lookalike characters such as `o` and `0` as equal.
    pub(super) fn new(text: &str) -> Self {
        let text = text.trim();
        let lower = text.to_ascii_lowercase();
        match lower.strip_prefix(PREFIX) {
            Some(rest) => {
                let rest: String = rest.chars().filter(char::is_ascii_alphanumeric).map(replace_lookalike).collect();
                Self(Zeroizing::new(format!("{PREFIX}{rest}")))
            }
            None => Self(Zeroizing::new(text.to_owned())),
        }
    }

    /// Returns the number of hash rounds that this secret needs for the key derivation.
    pub(super) fn rounds(&self) -> u32 {
        let is_generated = self.0.strip_prefix(PREFIX).is_some_and(|digits| digits.len() == DIGITS);
        if is_generated { ROUNDS_GENERATED } else { ROUNDS }
    }

    /// Generates a recovery key of 160 bits. Also returns the key as text for the user, in groups
    /// of characters.
    pub(super) fn generate() -> (Self, String) {
        let mut bytes = Zeroizing::new([0; DIGITS]);
        SystemRandom::new().fill(&mut *bytes).expect("the kernel's random source does not fail once it is up");
        let digits: String = bytes.iter().map(|byte| char::from(ALPHABET[usize::from(byte % 32)])).collect();
        let groups: Vec<&str> = (0..DIGITS).step_by(8).map(|at| &digits[at..at + 8]).collect();
        let text = format!("{PREFIX}-{}", groups.join("-"));
        (Self::new(&text), text)
    }

    /// Reads the secret for a new backup from a file.
    pub(super) fn from_file(path: &Path) -> anyhow::Result<Self> {
        let input = read_key(path)?;
        let text = Zeroizing::new(to_store(&input).unwrap_or(input));
        Self::checked(&text).with_context(|| format!("use the key in {}", path.display()))
    }

    /// Creates a secret from the user's input. Fails if the input is too short.
    pub(super) fn checked(text: &str) -> anyhow::Result<Self> {
        let length = text.trim().chars().count();
        if length < SECRET_LEN_MIN {
            bail!("the key has {length} characters, but needs at least {SECRET_LEN_MIN}");
        }
        Ok(Self::new(text))
    }
}

/// If a letter looks like a digit, returns that digit. Generated keys never contain such letters.
fn replace_lookalike(letter: char) -> char {
    match letter {
        'o' => '0',
        'i' | 'l' => '1',
        other => other,
    }
}

/// Derives the key of an existing file from the spelling of `input` that has the file's check value. If
/// there is none, the result does not open the file.
pub(super) fn derive_for(input: &str, header: &FileHeader) -> anyhow::Result<DerivedKey> {
    let key_of = |secret: &Secret| derive(secret, &header.salt, header.rounds);
    let exact = Secret::checked(input).context("use the recovery key")?;
    let mut keys = spellings(input).into_iter().map(|text| key_of(&Secret::new(&text)));
    Ok(keys.find(|key| key.check == header.check).unwrap_or_else(|| key_of(&exact)))
}

/// Generates the salt of a new file.
pub(super) fn generate_salt() -> [u8; SALT_LEN] {
    let mut salt = [0; SALT_LEN];
    SystemRandom::new().fill(&mut salt).expect("the kernel's random source does not fail once it is up");
    salt
}

/// Derives the encryption key and the check value for one file.
pub(super) fn derive(secret: &Secret, salt: &[u8; SALT_LEN], rounds: u32) -> DerivedKey {
    let mut bytes = Zeroizing::new([0; 48]);
    let rounds = NonZeroU32::new(rounds).unwrap_or(NonZeroU32::MIN);
    pbkdf2(PBKDF2_HMAC_SHA256, rounds, salt, secret.0.as_bytes(), &mut *bytes);
    let (key, check) = bytes.split_at(32);
    DerivedKey {
        key: Zeroizing::new(key.try_into().expect("32 bytes")),
        check: check.try_into().expect("the other 16 bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_key_tolerates_look_alike_characters() {
        let (secret, text) = Secret::generate();
        assert_eq!(text.len(), PREFIX.len() + 4 * 9);
        let by_hand = text.to_uppercase().replace('-', " ").replace('0', "O").replace('1', "l");
        assert_eq!(Secret::new(&by_hand).0, secret.0, "{text}");
        assert_ne!(Secret::generate().0.0, secret.0);
        assert_eq!((secret.rounds(), Secret::new("skepbak-hunter2").rounds()), (ROUNDS_GENERATED, ROUNDS));
    }

    #[test]
    fn backup_key_depends_on_the_secret_and_the_salt() {
        let key = |text: &str, salt| derive(&Secret::new(text), &[salt; SALT_LEN], 2).key;
        assert_eq!(key("correct horse\n", 1), key(" correct horse", 1));
        assert_ne!(key("correct horse", 1), key("Correct horse", 1));
        assert_ne!(key("correct horse", 1), key("correct horse", 2));
    }

    #[test]
    fn backup_opens_with_its_key_however_that_was_saved() {
        let generated = Secret::generate().1;
        for (used, input) in [
            (generated.as_str(), format!("\u{feff}{generated}\r\nthe key of the swarm")),
            ("\u{feff}correct horse", "correct horse".to_owned()),
        ] {
            let check = derive(&Secret::new(used), &[1; SALT_LEN], 2).check;
            assert_eq!(derive_for(&input, &FileHeader { rounds: 2, salt: [1; SALT_LEN], check }).unwrap().check, check);
        }
    }

    #[test]
    fn backup_rejects_a_missing_or_too_short_key_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let say = |path: &Path| format!("{:#}", Secret::from_file(path).err().unwrap());
        assert!(say(&path).contains("read the key file"));
        std::fs::write(&path, "short\n").unwrap();
        assert!(say(&path).contains("5 characters, but needs at least 12"), "{}", say(&path));
        std::fs::write(&path, "long enough a text\n").unwrap();
        assert!(Secret::from_file(&path).is_ok());
    }
}
