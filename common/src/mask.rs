//! Removes secrets from the output of programs, before anything stores or shows it.
//!
//! The mask finds a secret only as it was given. It is no guard against a program that encodes one.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use aho_corasick::{AhoCorasick, AhoCorasickKind, MatchKind};
use serde::{Deserialize, Serialize};

/// The text in place of a secret.
pub const HIDDEN: &str = "<hidden>";

/// A shorter value stays, because ordinary text would contain it.
pub const SECRET_BYTES_MIN: usize = 8;

/// Further secrets of one program stay. The limit bounds the memory of each shim.
const TOTAL_BYTES_MAX: usize = 128 << 10;

/// A longer line is passed on in parts. A password in a URL may be missed if it spans two parts.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The end of the name of a variable with a secret.
const NAME_ENDS: [&str; 11] =
    ["PASSWORD", "PASSWD", "PASS", "PASSPHRASE", "_PWD", "_PW", "SECRET", "TOKEN", "KEY", "KEY_BASE", "CREDENTIALS"];

const URL_MARK: &[u8] = b"://";

/// The secrets of one program.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretValues(BTreeSet<Vec<u8>>);

impl fmt::Debug for SecretValues {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} secrets", self.0.len())
    }
}

impl SecretValues {
    /// Adds one value of any length.
    pub fn add_exactly(&mut self, value: &[u8]) {
        self.0.insert(value.to_vec());
    }

    /// Adds each line of a secret, and the secrets of its lines that set a variable.
    pub fn add(&mut self, secret: &[u8]) {
        for line in secret.split(|byte| b"\r\n".contains(byte)).map(<[u8]>::trim_ascii) {
            let setting = str::from_utf8(line).ok().and_then(|line| line.split_once('='));
            let (name, value) = setting.unwrap_or_default();
            let value = if is_secret_name(name.trim()) { value.trim().trim_matches(['"', '\'']) } else { "" };
            let all = passwords(line).map(|place| &line[place]).chain([line, value.as_bytes()]);
            self.0.extend(all.filter(|it| it.len() >= SECRET_BYTES_MIN).map(<[u8]>::to_vec));
        }
    }

    /// Adds the value of a variable if its name says that it is a secret, and else the passwords in its URLs and connection strings.
    pub fn add_variable(&mut self, name: &str, value: &str) {
        if !is_secret_name(name) {
            passwords(value.as_bytes()).for_each(|place| self.add(&value.as_bytes()[place]));
            let settings = value.split([' ', ';', '&', '?']).filter_map(|it| it.split_once('='));
            settings.filter(|(name, _)| is_secret_name(name)).for_each(|(_, value)| self.add(value.as_bytes()));
        } else if !value.starts_with("/run/secrets/") {
            self.add(value.as_bytes());
        }
    }

    /// Does the same for variables of the form `NAME=VALUE`.
    pub fn add_variables(&mut self, variables: &[String]) {
        for (name, value) in variables.iter().filter_map(|it| it.split_once('=')) {
            self.add_variable(name, value);
        }
    }

    /// Drops the values that are part of a public text, such as `postgres` in the name of an image.
    pub fn forget_parts_of(&mut self, text: &str) {
        self.0.retain(|value| !str::from_utf8(value).is_ok_and(|value| text.contains(value)));
    }
}

pub(crate) fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    NAME_ENDS.iter().any(|end| name.ends_with(end))
}

/// Returns the places of the passwords in the URLs of a text.
pub fn passwords(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let ends = (URL_MARK.len()..=text.len()).filter(|end| text[..*end].ends_with(URL_MARK));
    ends.filter_map(|start| password_after(text, start))
}

/// Returns the password of the URL whose scheme ends at `start`. It may contain `@` and `/`.
fn password_after(text: &[u8], start: usize) -> Option<Range<usize>> {
    let rest = &text[start..];
    let is_end = |at: &usize| rest[*at].is_ascii_whitespace() || rest[*at] == b'"' || rest[*at..].starts_with(URL_MARK);
    let url = &rest[..(0..rest.len()).find(is_end).unwrap_or(rest.len())];
    let login = &url[..url.iter().rposition(|byte| *byte == b'@')?];
    let (user, password) = login.split_at(login.iter().position(|byte| *byte == b':')? + 1);
    let digits = password.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let is_port = (1..=5).contains(&digits) && password.get(digits).is_some_and(|byte| b"/?".contains(byte));
    let is_login = !is_port && !user.iter().any(|byte| b"/[".contains(byte)) && !password.is_empty();
    is_login.then_some(start + user.len()..start + login.len())
}

/// Hides known secrets, and the passwords in all URLs.
#[derive(Clone)]
pub struct SecretMask(AhoCorasick);

impl fmt::Debug for SecretMask {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("SecretMask")
    }
}

impl SecretMask {
    /// Prepares the search.
    #[expect(clippy::missing_panics_doc, reason = "the size of the patterns is limited")]
    #[must_use]
    pub fn new(values: &SecretValues) -> Self {
        let mut sorted = Vec::from_iter(values.0.iter().map(Vec::as_slice));
        sorted.sort_by_key(|value| value.len());
        let mut total = 0;
        let fitting = sorted.into_iter().take_while(|value| {
            total += value.len();
            total <= TOTAL_BYTES_MAX
        });
        let mut builder = AhoCorasick::builder();
        builder.kind(Some(AhoCorasickKind::ContiguousNFA)).match_kind(MatchKind::LeftmostLongest);
        Self(builder.build([URL_MARK].into_iter().chain(fitting)).expect("the patterns are small"))
    }

    /// Returns the places to hide, sorted by their start. They can overlap.
    fn places(&self, text: &[u8]) -> Vec<Range<usize>> {
        let place = |found: aho_corasick::Match| match found.pattern().as_usize() {
            0 => password_after(text, found.end()).filter(|place| place.len() >= SECRET_BYTES_MIN),
            _ => Some(found.range()),
        };
        let mut places = Vec::from_iter(self.0.find_iter(text).filter_map(place));
        places.sort_by_key(|place| place.start);
        places
    }

    /// Appends the text before `end` to `shown`. Returns the number of used bytes, which includes a secret across `end`.
    fn hide_until(&self, text: &[u8], end: usize, shown: &mut Vec<u8>) -> usize {
        let mut used = 0;
        for place in self.places(text).into_iter().take_while(|place| place.start < end) {
            if place.start >= used {
                shown.extend_from_slice(&text[used..place.start]);
                shown.extend_from_slice(HIDDEN.as_bytes());
            }
            used = used.max(place.end);
        }
        shown.extend_from_slice(&text[used.min(end)..end]);
        used.max(end)
    }

    /// Returns a whole text without its secrets.
    #[must_use]
    pub fn hide(&self, text: &str) -> String {
        let mut shown = Vec::new();
        self.hide_until(text.as_bytes(), text.len(), &mut shown);
        String::from_utf8_lossy(&shown).into_owned()
    }
}

/// Masks a stream that arrives in chunks. It holds an unfinished line back.
#[derive(Clone, Debug)]
pub struct MaskedStream {
    mask: SecretMask,
    held: Vec<u8>,
}

impl MaskedStream {
    /// Begins a stream.
    #[must_use]
    pub fn new(mask: SecretMask) -> Self {
        Self { mask, held: Vec::new() }
    }

    /// Returns the bytes that may be shown. An empty `chunk` ends the stream.
    pub fn pass(&mut self, chunk: &[u8]) -> Vec<u8> {
        let before = self.held.len();
        self.held.extend_from_slice(chunk);
        let end = match chunk.iter().rposition(|byte| b"\r\n".contains(byte)) {
            Some(last) => before + last + 1,
            None if chunk.is_empty() => before,
            None if self.held.len() > LINE_BYTES_MAX + self.mask.0.max_pattern_len() => LINE_BYTES_MAX,
            None => return Vec::new(),
        };
        let mut shown = Vec::with_capacity(end);
        let used = self.mask.hide_until(&self.held, end, &mut shown);
        // A new buffer frees the memory of a large chunk.
        self.held = self.held[used..].to_vec();
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mask() -> SecretMask {
        let mut values = SecretValues::default();
        let variables = [
            "DB_PASSWORD=hunter2hunter2",
            "api_key=0123456789",
            "SHORT_TOKEN=1234567",
            "POSTGRES_PASSWORD=postgres",
            "TLS_KEY=/run/secrets/key",
            "COLOUR=lightgreen",
            "DSN=Host=database;Password=in-a-string;Port=5432",
            "DATABASE_URL=postgres://shop:p@ss/word!@db/shop",
        ];
        values.add_variables(&variables.map(String::from));
        values.add(b"[smtp]\r\n  password = \"correct horse\"\r\nAAAABBBBCCCC\r\n");
        values.forget_parts_of("postgres:17");
        SecretMask::new(&values)
    }

    #[test]
    fn secrets_are_hidden_wherever_the_stream_is_split() {
        for (text, expected) in [
            ("xhunter2hunter2x 0123456789\n", "x<hidden>x <hidden>\n"),
            (
                "1234567 lightgreen postgres /run/secrets/key [smtp]",
                "1234567 lightgreen postgres /run/secrets/key [smtp]",
            ),
            ("bad password p@ss/word!\rnext", "bad password <hidden>\rnext"),
            ("login: correct horse\nAAAABBBBCCCC", "login: <hidden>\n<hidden>"),
            ("GET https://ci:unknown-token@host/x failed", "GET https://ci:<hidden>@host/x failed"),
            ("database refuses in-a-string", "database refuses <hidden>"),
            ("a://u:0123456789-and-more@h", "a://u:<hidden>@h"),
            (
                r#"{"url":"http://db:80","by":"someone@example.com"}"#,
                r#"{"url":"http://db:80","by":"someone@example.com"}"#,
            ),
            ("http://host:8080/users/ann@example.com", "http://host:8080/users/ann@example.com"),
        ] {
            assert_eq!(mask().hide(text), expected);
            for size in 1..=text.len() {
                let mut stream = MaskedStream::new(mask());
                let chunks = text.as_bytes().chunks(size).chain([&b""[..]]);
                assert_eq!(Vec::from_iter(chunks.flat_map(|it| stream.pass(it))), expected.as_bytes(), "{size}");
            }
        }
    }

    #[test]
    fn secret_in_an_endless_line_is_hidden_at_each_place() {
        for before in LINE_BYTES_MAX - 16..LINE_BYTES_MAX + 2 {
            let (start, end) = ("-".repeat(before), "-".repeat(8_000));
            let (mut stream, text) = (MaskedStream::new(mask()), format!("{start}hunter2hunter2{end}"));
            let mut shown = Vec::from_iter(text.as_bytes().chunks(4_099).flat_map(|it| stream.pass(it)));
            assert!(shown.len() >= before.min(LINE_BYTES_MAX), "the line is not held whole");
            shown.extend(stream.pass(b""));
            assert!(shown == format!("{start}{HIDDEN}{end}").as_bytes(), "{before}");
        }
    }
}
