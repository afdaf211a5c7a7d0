//! Finds the secrets in the variables and the secret files of a program.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::passwords;

/// A shorter value stays, because ordinary text would contain it.
pub const SECRET_BYTES_MIN: usize = 8;

/// A longer word is not plain.
const WORD_MAX: usize = 12;

/// More consonants in a row are random.
const CONSONANTS_MAX: usize = 4;

/// The end of the name of a variable with a secret.
const NAME_ENDS: [&str; 11] =
    ["PASSWORD", "PASSWD", "PASS", "PASSPHRASE", "_PWD", "_PW", "SECRET", "TOKEN", "KEY", "KEY_BASE", "CREDENTIALS"];

/// These words, and numbers, can follow that end.
const VARIANTS: [&str; 12] =
    ["PROD", "PRODUCTION", "STAGING", "DEV", "TEST", "LIVE", "OLD", "NEW", "PREVIOUS", "BASE64", "B64", "V2"];

/// The secrets of one program.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretValues(BTreeSet<SecretText>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SecretText {
    /// The size of the variable or file that has this text.
    source_bytes: usize,
    pub(super) text: Vec<u8>,
    pub(super) reach: SecretReach,
}

/// Where a log hides a text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum SecretReach {
    Anywhere,
    /// The text is a plain word, which other lines contain by chance.
    WholeLine,
}

impl fmt::Debug for SecretValues {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} secrets", self.0.len())
    }
}

impl SecretValues {
    /// Adds one value of any length.
    pub fn add_exactly(&mut self, value: &[u8]) {
        self.0.insert(SecretText { source_bytes: value.len(), text: value.to_vec(), reach: SecretReach::Anywhere });
    }

    /// Adds the secrets in a file: its lines, and the values of its settings.
    pub fn add(&mut self, secret: &[u8]) {
        let mut found = FoundTexts::default();
        found.add_content(secret);
        self.take(found, secret.len());
    }

    /// Adds the value of a variable if its name says that it is a secret, and else the passwords in its URLs and connection strings.
    pub fn add_variable(&mut self, name: &str, value: &str) {
        let mut found = FoundTexts::default();
        found.add_setting(name, value);
        self.take(found, value.len());
    }

    /// Does the same for variables of the form `NAME=VALUE`.
    pub fn add_variables(&mut self, variables: &[String]) {
        for (name, value) in variables.iter().filter_map(|it| it.split_once('=')) {
            self.add_variable(name, value);
        }
    }

    /// Adds the secrets of another set.
    pub fn add_all(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
    }

    /// Drops the values that are part of a public text, such as the name of an image.
    pub fn forget_parts_of(&mut self, text: &str) {
        self.0.retain(|value| !str::from_utf8(&value.text).is_ok_and(|value| text.contains(value)));
    }

    /// Returns the texts, those of the smallest variables and files first.
    pub(super) fn texts(&self) -> impl Iterator<Item = &SecretText> {
        self.0.iter()
    }

    fn take(&mut self, found: FoundTexts, source_bytes: usize) {
        self.0.extend(found.0.into_iter().map(|(text, reach)| SecretText { source_bytes, text, reach }));
    }
}

/// The secrets in one variable or file.
#[derive(Default)]
struct FoundTexts(Vec<(Vec<u8>, SecretReach)>);

impl FoundTexts {
    fn add_text(&mut self, text: &[u8]) {
        let readable = str::from_utf8(text).ok();
        if text.len() < SECRET_BYTES_MIN {
            return;
        }
        if readable.is_some_and(is_word) {
            self.0.push((text.to_vec(), SecretReach::WholeLine));
        } else if !readable.is_some_and(is_location) {
            self.0.push((text.to_vec(), SecretReach::Anywhere));
            let quoted = readable.map(|text| Value::from(text).to_string());
            self.0
                .extend(quoted.map(|quoted| (quoted.as_bytes()[1..quoted.len() - 1].to_vec(), SecretReach::Anywhere)));
        }
    }

    fn add_content(&mut self, content: &[u8]) {
        if let Ok(tree @ (Value::Object(_) | Value::Array(_))) = serde_json::from_slice(content) {
            return self.add_tree("", &tree);
        }
        let lines = content.split(|byte| b"\r\n".contains(byte)).map(<[u8]>::trim_ascii);
        let mut in_certificate = false;
        for line in lines {
            // A certificate is public, and a bundle of them is larger than all secrets.
            in_certificate |= line == b"-----BEGIN CERTIFICATE-----";
            if !in_certificate {
                self.add_line(line, content.trim_ascii() == line);
            }
            in_certificate &= line != b"-----END CERTIFICATE-----";
        }
    }

    fn add_line(&mut self, line: &[u8], is_whole_secret: bool) {
        passwords(line).for_each(|place| self.add_text(&line[place]));
        let text = str::from_utf8(line).unwrap_or_default();
        let setting = setting_in(text);
        if let Some((name, value)) = setting {
            self.add_member(name, value);
        }
        let is_heading = text.ends_with([':', ']']);
        let is_harmless =
            (is_heading || setting.is_some_and(|(name, _)| !is_secret_name(name))) && has_plain_words(text);
        if is_whole_secret || !is_harmless {
            self.add_text(line);
        }
    }

    fn add_tree(&mut self, name: &str, tree: &Value) {
        match tree {
            Value::Object(members) => members.iter().for_each(|(name, member)| self.add_tree(name, member)),
            Value::Array(items) => items.iter().for_each(|item| self.add_tree(name, item)),
            Value::String(text) => self.add_member(name, text),
            Value::Number(number) => self.add_member(name, &number.to_string()),
            Value::Null | Value::Bool(_) => {}
        }
    }

    /// Adds a setting of a secret file.
    fn add_member(&mut self, name: &str, value: &str) {
        self.add_setting(name, value);
        if !has_plain_words(value) {
            value.lines().for_each(|line| self.add_text(line.trim().as_bytes()));
        }
    }

    fn add_setting(&mut self, name: &str, value: &str) {
        if !is_secret_name(name) {
            passwords(value.as_bytes()).for_each(|place| self.add_text(&value.as_bytes()[place]));
            let settings = value.split([' ', ';', '&', '?']).filter_map(|it| it.split_once('='));
            settings.filter(|(name, _)| is_secret_name(name)).for_each(|(name, value)| self.add_password(name, value));
        } else if value.contains('\n') || value.starts_with('{') {
            self.add_content(value.as_bytes());
        } else {
            self.add_password(name, value);
        }
    }

    /// A password that is a plain word is also hidden behind its name.
    fn add_password(&mut self, name: &str, value: &str) {
        if value.len() >= SECRET_BYTES_MIN && is_word(value) {
            self.0.push((format!("{name}={value}").into_bytes(), SecretReach::Anywhere));
        }
        passwords(value.as_bytes()).for_each(|place| self.add_text(&value.as_bytes()[place]));
        self.add_text(value.as_bytes());
    }
}

/// Returns the name and the value of a line of YAML, TOML, INI or an env file.
fn setting_in(line: &str) -> Option<(&str, &str)> {
    let line = line.trim_start_matches("export ").trim_start_matches("- ");
    let (name, value) = line.split_once(['=', ':'])?;
    let is_name = name.chars().all(|it| it.is_ascii_alphanumeric() || "_-.\" ".contains(it));
    let value = value.split(" #").next()?.trim().trim_end_matches(',').trim_matches(['"', '\'']);
    // Base64 ends with such signs.
    (is_name && !value.trim_matches('=').is_empty()).then_some((name.trim_matches([' ', '"']), value))
}

pub(crate) fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_uppercase().replace('-', "_");
    let name = name.trim_end_matches(|it: char| it.is_ascii_digit() || it == '_');
    let is_variant = |last: &str| VARIANTS.iter().any(|it| it.trim_end_matches(char::is_numeric) == last);
    let name = name.rsplit_once('_').filter(|(_, last)| is_variant(last)).map_or(name, |(start, _)| start);
    NAME_ENDS.iter().any(|end| name.ends_with(end))
}

/// Returns whether a text is a path, or a URL without a login or a key.
fn is_location(text: &str) -> bool {
    let mut names = text.split(['/', '.']).map(|name| name.strip_suffix(char::is_numeric).unwrap_or(name));
    let is_url = text.contains("://") && !text.contains(['@', '?']) && names.all(has_plain_words);
    let is_path =
        text.contains('/') && (text.starts_with(['/', '.', '%']) || text.contains('.')) && has_plain_words(text);
    is_url || (is_path && !text.contains([':', '=', '+', '@']))
}

/// Returns whether a text is a word such as `postgres`, `createdAt` or `USER_ID`.
fn is_word(text: &str) -> bool {
    let count = |fits: fn(&u8) -> bool| text.bytes().filter(fits).count();
    let mut consonants = text.split(|it: char| "aeiouy_".contains(it.to_ascii_lowercase()));
    text.len() <= WORD_MAX
        && consonants.all(|run| run.len() <= CONSONANTS_MAX)
        && text.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_')
        && (count(u8::is_ascii_uppercase) <= 1 || count(u8::is_ascii_lowercase) == 0)
}

/// Returns whether a text has only words, and short names such as `v2` or `8080`.
fn has_plain_words(text: &str) -> bool {
    text.split(|it: char| !it.is_alphanumeric()).all(|word| word.len() <= 5 || is_word(word))
}
