//! Reads the secret of `basic_auth`. The leader checks it with this parser, and the edges get only the
//! users that this parser finds.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

/// Editors on Windows put this mark before the first line.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// One check of a higher cost would block the logins of all sites for many seconds.
const COSTS: RangeInclusive<u32> = 4..=17;

/// The characters of the salt and the digest in a bcrypt hash.
const DIGITS: usize = 53;

const ADVICE: &str = "create the line with `htpasswd -nB USER`";

/// The content of a secret with lines of the form `USER:BCRYPT_HASH`.
#[derive(Default)]
pub struct PasswordFile {
    /// The hash of each usable name. The first line of a name counts.
    users: BTreeMap<String, String>,
    fault: Option<String>,
}

impl fmt::Debug for PasswordFile {
    /// Omits the hashes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordFile").field("fault", &self.fault).finish_non_exhaustive()
    }
}

impl PasswordFile {
    /// Reads all usable lines.
    #[must_use]
    pub fn read(content: &[u8]) -> Self {
        let mut file = Self::default();
        if content.contains(&0) {
            file.fault = Some("it is UTF-16 or no text; save it as UTF-8".to_owned());
        }
        for (number, line) in (1_usize..).zip(String::from_utf8_lossy(content).lines()) {
            // Joined files have a mark before a later line too.
            let line = line.trim_start_matches(BYTE_ORDER_MARK).trim();
            if !line.is_empty()
                && !line.starts_with('#')
                && let Err(reason) = file.add(line)
            {
                file.fault.get_or_insert_with(|| format!("line {number} {reason}"));
            }
        }
        if file.users.is_empty() {
            file.fault.get_or_insert_with(|| format!("it has no user; {ADVICE}"));
        }
        file
    }

    fn add(&mut self, line: &str) -> Result<(), String> {
        let parts = line.split_once(':').map(|(name, hash)| (name.trim(), hash.trim()));
        let (name, hash) = parts.ok_or_else(|| format!("is not USER:BCRYPT_HASH; {ADVICE}"))?;
        if name.is_empty() || name.contains(char::REPLACEMENT_CHARACTER) {
            return Err(format!("has no user name in UTF-8; {ADVICE}"));
        }
        check_hash(hash).map_err(|reason| format!("{reason}; {ADVICE}"))?;
        if self.users.contains_key(name) {
            return Err("repeats the user of an earlier line; keep only the line with the current password".to_owned());
        }
        self.users.insert(name.to_owned(), hash.to_owned());
        Ok(())
    }

    /// Returns the first mistake, with advice. The text quotes nothing of the secret.
    #[must_use]
    pub fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }

    /// Returns one line `USER:BCRYPT_HASH` for each usable user.
    #[must_use]
    pub fn lines(&self) -> String {
        self.users.iter().flat_map(|(name, hash)| [name.as_str(), ":", hash.as_str(), "\n"]).collect()
    }
}

fn check_hash(hash: &str) -> Result<(), &'static str> {
    let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || b"./".contains(&byte);
    match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "2a" | "2b" | "2x" | "2y", cost, digits] if cost.len() == 2 => {
            if digits.len() != DIGITS || !digits.bytes().all(is_digit) {
                Err("has a bcrypt hash that is cut off, or that has more text after it")
            } else if cost.parse::<u32>().is_ok_and(|cost| COSTS.contains(&cost)) {
                Ok(())
            } else {
                Err("has a bcrypt cost outside of 4 to 17")
            }
        }
        ["", "", ..] => Err("has a doubled $, as in a label of a Compose file, but a secret needs a single one"),
        ["", "apr1" | "1", ..] => Err("has an MD5 (apr1) hash instead of bcrypt"),
        ["", "5" | "6", ..] => Err("has a SHA-2 hash instead of bcrypt"),
        _ if hash.starts_with("{SHA}") => Err("has a SHA-1 hash instead of bcrypt"),
        _ => Err("has no bcrypt hash, but a plain password, another hash, or one whose $ a shell has replaced"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "$2b$04$vqDmQWm6PCzzj5ofVxX91uJerNPlAALur7H.TBBjJw1XLoGrh6Imm";

    fn read(text: &str) -> PasswordFile {
        PasswordFile::read(text.replace("HASH", HASH).as_bytes())
    }

    #[test]
    fn marks_spaces_and_comments_lock_no_user_out() {
        for text in ["\u{feff}ann:HASH", "\u{feff}# staff\r\n\r\nann:HASH\r\n", " ann : HASH", "#\n\u{feff}ann:HASH"] {
            let file = read(text);
            assert_eq!((file.fault(), file.lines()), (None, format!("ann:{HASH}\n")), "{text}");
        }
    }

    #[test]
    fn mistake_is_named_with_its_line() {
        for (text, fault) in [
            ("# nobody", "it has no user"),
            ("a\0n\0n\0:\0", "UTF-16"),
            ("ann:HASH\n\nann:HASH", "line 3 repeats the user"),
            ("ann:HASH\nbob", "line 2 is not USER:BCRYPT_HASH"),
            (":HASH", "line 1 has no user name"),
            ("ann:$$2y$$05$$abc", "doubled $"),
            ("ann:$apr1$abc$def", "MD5 (apr1)"),
            ("ann:{SHA}abc", "SHA-1"),
            ("ann:HASH # boss", "more text after it"),
            (&format!("ann:{}", HASH.replace("$04$", "$18$")), "cost outside of 4 to 17"),
            ("ann:sesame", "a plain password"),
        ] {
            let file = read(text);
            let found = file.fault().unwrap();
            assert!(found.contains(fault) && !found.contains("sesame"), "{text}: {found}");
        }
    }

    #[test]
    fn stored_secret_with_a_mistake_keeps_its_other_users() {
        assert_eq!(read("bob:plain\nann:HASH\nann:HASH").lines(), format!("ann:{HASH}\n"));
    }
}
