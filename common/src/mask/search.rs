//! Replaces secrets in a text or a stream.

use std::fmt;
use std::ops::Range;

use aho_corasick::{AhoCorasick, AhoCorasickKind, MatchKind};

use super::values::SecretReach;
use super::{SECRET_BYTES_MIN, SecretValues, is_secret_name};

/// The text in place of a secret.
pub const HIDDEN: &str = "<hidden>";

/// The rest of the largest secrets of one program stays. The limit bounds the memory of each shim.
const TOTAL_BYTES_MAX: usize = 128 << 10;

/// A longer line is passed on in parts. A password in a URL may be missed if it spans two parts.
pub(super) const LINE_BYTES_MAX: usize = 64 << 10;

const URL_MARK: &[u8] = b"://";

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
    let is_port = (1..=5).contains(&digits) && password.get(digits).is_some_and(|byte| b"/?,;".contains(byte));
    let is_login = !is_port && !user.iter().any(|byte| b"/[,".contains(byte)) && !password.is_empty();
    is_login.then_some(start + user.len()..start + login.len())
}

/// Hides known secrets, and the passwords in all URLs.
#[derive(Clone)]
pub struct SecretMask {
    search: AhoCorasick,
    /// The reach of each pattern after the first.
    reaches: Vec<SecretReach>,
    is_partial: bool,
}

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
        let mut total = 0;
        let fitting = Vec::from_iter(values.texts().take_while(|value| {
            total += value.text.len();
            total <= TOTAL_BYTES_MAX
        }));
        let patterns = [URL_MARK].into_iter().chain(fitting.iter().map(|value| value.text.as_slice()));
        let mut builder = AhoCorasick::builder();
        builder.kind(Some(AhoCorasickKind::ContiguousNFA)).match_kind(MatchKind::LeftmostLongest);
        let search = builder.build(patterns).expect("the patterns are small");
        Self { search, reaches: fitting.iter().map(|value| value.reach).collect(), is_partial: total > TOTAL_BYTES_MAX }
    }

    /// Returns a warning if the mask lacks a part of the secrets.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let limit = TOTAL_BYTES_MAX >> 10;
        self.is_partial
            .then(|| format!("the secrets have more than {limit} KiB, so this log can show parts of the largest ones"))
    }

    /// Returns the places to hide, sorted by their start. They can overlap.
    fn places(&self, text: &[u8]) -> Vec<Range<usize>> {
        let place = |found: aho_corasick::Match| match found.pattern().as_usize() {
            0 => password_after(text, found.end()).filter(|place| place.len() >= SECRET_BYTES_MIN),
            number if self.reaches[number - 1] == SecretReach::WholeLine => {
                let neighbors = [text[..found.start()].last(), text.get(found.end())];
                neighbors.into_iter().flatten().all(|byte| b"\r\n".contains(byte)).then(|| found.range())
            }
            _ => Some(found.start() + name_length(&text[found.range()])..found.end()),
        };
        let mut places = Vec::from_iter(self.search.find_iter(text).filter_map(place));
        places.sort_by_key(|place| place.start);
        places
    }

    /// Appends the text before `end` to `shown`. Returns the number of used bytes, which includes a secret across `end`.
    fn hide_until(&self, text: &[u8], end: usize, shown: &mut Vec<u8>) -> usize {
        let (mut used, mut line) = (0, JsonLine::default());
        for place in self.places(text).into_iter().take_while(|place| place.start < end) {
            if place.start < used {
                used = used.max(place.end);
                continue;
            }
            let number = line.number_around(text, &place).filter(|number| number.start >= used);
            let (place, quote) = number.map_or((place, ""), |number| (number, "\""));
            shown.extend_from_slice(&text[used..place.start]);
            shown.extend([quote, HIDDEN, quote].concat().bytes());
            used = place.end;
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

/// Returns the length of `NAME=` before a secret, which stays visible.
fn name_length(secret: &[u8]) -> usize {
    let name = secret.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
    let is_setting = secret.get(name) == Some(&b'=') && secret.len() > name + SECRET_BYTES_MIN;
    if is_setting && str::from_utf8(&secret[..name]).is_ok_and(is_secret_name) { name + 1 } else { 0 }
}

/// Follows the lines of a text, to know where a line of JSON has no string.
#[derive(Default)]
struct JsonLine {
    /// The number of bytes that were read.
    read: usize,
    state: JsonState,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum JsonState {
    #[default]
    LineStart,
    OtherText,
    Structure,
    String,
    Escape,
}

impl JsonLine {
    /// Returns the number of JSON that contains a place. Its replacement needs quotes. The places must ascend.
    fn number_around(&mut self, text: &[u8], place: &Range<usize>) -> Option<Range<usize>> {
        use JsonState::{Escape, LineStart, OtherText, String, Structure};
        let is_digit = |byte: &&u8| byte.is_ascii_digit() || b".-".contains(byte);
        text[place.clone()].iter().all(|byte| is_digit(&byte)).then_some(())?;
        for byte in &text[self.read..place.start] {
            self.state = match (self.state, byte) {
                (_, b'\n' | b'\r') => LineStart,
                (LineStart, b'{') | (String, b'"') => Structure,
                (LineStart, _) => OtherText,
                (Structure, b'"') | (Escape, _) => String,
                (String, b'\\') => Escape,
                (state, _) => state,
            };
        }
        self.read = place.start;
        let before = text[..place.start].iter().rev().take_while(is_digit).count();
        let after = text[place.end..].iter().take_while(is_digit).count();
        (self.state == Structure).then_some(place.start - before..place.end + after)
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

    /// Goes on with another mask.
    pub fn set_mask(&mut self, mask: SecretMask) {
        self.mask = mask;
    }

    /// Returns the bytes that may be shown. An empty `chunk` ends the stream.
    pub fn pass(&mut self, chunk: &[u8]) -> Vec<u8> {
        let before = self.held.len();
        self.held.extend_from_slice(chunk);
        let end = match chunk.iter().rposition(|byte| b"\r\n".contains(byte)) {
            Some(last) => before + last + 1,
            None if chunk.is_empty() => before,
            None if self.held.len() > LINE_BYTES_MAX + self.mask.search.max_pattern_len() => LINE_BYTES_MAX,
            None => return Vec::new(),
        };
        let mut shown = Vec::with_capacity(end);
        let used = self.mask.hide_until(&self.held, end, &mut shown);
        // A new buffer frees the memory of a large chunk.
        self.held = self.held[used..].to_vec();
        shown
    }
}
