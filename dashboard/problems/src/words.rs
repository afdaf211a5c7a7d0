//! Words for states, times and sizes, and the addresses of pages.

use std::time::Duration;

use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use skep_common::duration::human_duration;
pub use skep_common::terminal::quote;

/// Number of characters of one value. The rest is cut off.
const LETTERS_MAX: usize = 1_000;

/// How good a state is, worst first. Each tone has a colour and a shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tone {
    /// It does not work.
    Bad,
    /// It needs attention.
    Warning,
    /// It is changing.
    Busy,
    /// It works.
    Good,
    /// It rests on purpose.
    Idle,
}

impl Tone {
    /// Returns its class in the style sheet.
    pub fn class(self) -> String {
        crate::summary::word(self)
    }

    /// Returns whether a person should look at it.
    pub fn is_problem(self) -> bool {
        self <= Self::Warning
    }

    /// Returns a sort key that puts problems first, and keeps all other rows in place.
    pub fn rank(self) -> Self {
        self.min(Self::Busy)
    }
}

/// A state with its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Badge(pub Tone, pub &'static str);

/// Escapes a text for a URL.
pub fn encode(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Returns the address of the page of an object.
pub fn url(section: &str, name: &str) -> String {
    format!("/ui/{section}/{}", encode(name))
}

/// Cuts a long text, and marks the cut.
pub fn shorten(text: &str) -> String {
    text.char_indices().nth(LETTERS_MAX).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

/// Gives a message of the API a capital letter and a period.
pub fn sentence(message: &str) -> String {
    let mut letters = message.trim_end_matches('.').chars();
    let is_name = message.split(' ').next().is_some_and(|word| word.contains(['_', '.', '/']));
    let capital = |first: char| if is_name { first.to_string() } else { first.to_uppercase().to_string() };
    letters.next().map(|first| format!("{}{}.", capital(first), letters.as_str())).unwrap_or_default()
}

/// Returns the Unix time in milliseconds.
pub fn now_ms() -> u64 {
    Timestamp::now().as_millisecond().unsigned_abs()
}

/// Returns a span of time in words.
pub fn duration(ms: u64) -> String {
    human_duration(Duration::from_millis(ms)).to_lowercase()
}

/// Returns a number of bytes with a binary unit.
pub fn size(bytes: u64) -> String {
    let power = (bytes.max(1).ilog2() / 10).min(4);
    let amount = format!("{:.1}", bytes as f64 / 1024_u64.pow(power) as f64);
    format!("{} {}", amount.trim_end_matches(".0"), ["B", "KiB", "MiB", "GiB", "TiB"][power as usize])
}
