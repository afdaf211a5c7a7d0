//! `printf`, `print` and `println` with the rules of Go's `fmt`.
//!
//! It is not an error if a format verb such as `%d` does not match its value. As in Go, the output
//! then contains a hint such as `%!d(string=web)`.

use std::borrow::Cow;
use std::iter::Peekable;
use std::str::Chars;

use serde_json::Value;

use super::functions::check_width;
use super::value::verbose;

/// The flags, width and precision between `%` and the verb, as in `%-5.2f`.
#[derive(Debug, Default)]
struct VerbFlags {
    left: bool,
    zero: bool,
    plus: bool,
    blank: bool,
    sharp: bool,
    width: usize,
    precision: Option<usize>,
}

/// Replaces the verbs in `pattern` by the arguments.
///
/// # Errors
/// If [`check_width`] refuses a width or precision, because it is too large.
pub(super) fn printf(pattern: &str, arguments: &[Cow<'_, Value>]) -> Result<String, String> {
    let mut out = String::new();
    let mut rest = arguments.iter();
    let mut chars = pattern.chars().peekable();
    while let Some(letter) = chars.next() {
        if letter != '%' {
            out.push(letter);
            continue;
        }
        let flags = VerbFlags::read(&mut chars)?;
        match chars.next() {
            None => out.push_str("%!(NOVERB)"),
            Some('%') => out.push('%'),
            Some(verb) => match rest.next() {
                None => out.push_str(&format!("%!{verb}(MISSING)")),
                Some(value) => out.push_str(&flags.apply(verb, value)),
            },
        }
    }
    let extra: Vec<_> = rest.map(|value| format!("{}={}", go_type(value), verbose(value))).collect();
    if !extra.is_empty() {
        out.push_str(&format!("%!(EXTRA {})", extra.join(", ")));
    }
    Ok(out)
}

/// Like Go's `Sprint`, concatenates the values. Adds a space between two values if neither is a
/// string.
pub(super) fn print(arguments: &[Cow<'_, Value>]) -> String {
    let mut out = String::new();
    for (index, value) in arguments.iter().enumerate() {
        if index > 0 && !value.is_string() && !arguments[index - 1].is_string() {
            out.push(' ');
        }
        out.push_str(&verbose(value));
    }
    out
}

/// Like Go's `Sprintln`, joins the values with spaces and appends a line break.
pub(super) fn println(arguments: &[Cow<'_, Value>]) -> String {
    let words: Vec<_> = arguments.iter().map(|value| verbose(value)).collect();
    format!("{}\n", words.join(" "))
}

impl VerbFlags {
    fn read(chars: &mut Peekable<Chars<'_>>) -> Result<Self, String> {
        let mut flags = Self::default();
        while let Some(flag) = chars.next_if(|letter| "-0+ #".contains(*letter)) {
            match flag {
                '-' => flags.left = true,
                '0' => flags.zero = true,
                '+' => flags.plus = true,
                ' ' => flags.blank = true,
                _ => flags.sharp = true,
            }
        }
        flags.width = read_number(chars)?;
        if chars.next_if_eq(&'.').is_some() {
            flags.precision = Some(read_number(chars)?);
        }
        Ok(flags)
    }

    fn apply(&self, verb: char, value: &Value) -> String {
        match (verb, value) {
            ('v', _) => self.text(&verbose(value)),
            ('s', Value::String(text)) => self.text(&self.cut(text)),
            ('s' | 'q' | 'd', Value::Array(items)) => self.each(verb, items),
            ('q', Value::String(text)) => self.text(&quote(&self.cut(text))),
            ('d', Value::Number(number)) if !number.is_f64() => self.signed(&number.to_string()),
            ('x' | 'X', Value::String(text)) => self.text(&cased(verb, &hex::encode(text))),
            ('x' | 'X', Value::Number(number)) => match number.as_i64() {
                Some(whole) => self.hexadecimal(verb, whole),
                None => mismatch(verb, value),
            },
            ('f' | 'F', Value::Number(number)) if number.is_f64() => {
                let digits = self.precision.unwrap_or(6);
                self.signed(&format!("{:.digits$}", number.as_f64().unwrap_or_default()))
            }
            ('t', Value::Bool(flag)) => self.text(&flag.to_string()),
            ('T', _) => self.text(go_type(value)),
            _ => mismatch(verb, value),
        }
    }

    fn each(&self, verb: char, items: &[Value]) -> String {
        let words: Vec<_> = items.iter().map(|item| self.apply(verb, item)).collect();
        format!("[{}]", words.join(" "))
    }

    fn cut(&self, text: &str) -> String {
        text.chars().take(self.precision.unwrap_or(usize::MAX)).collect()
    }

    fn text(&self, text: &str) -> String {
        let fill = self.width.saturating_sub(text.chars().count());
        let blanks = " ".repeat(fill);
        if self.left { format!("{text}{blanks}") } else { format!("{blanks}{text}") }
    }

    /// Formats a number with its sign and padding. If the padding consists of zeros, the sign comes
    /// before the zeros.
    fn signed(&self, number: &str) -> String {
        let digits = number.trim_start_matches('-');
        let sign = match (number.len() != digits.len(), self.plus, self.blank) {
            (true, ..) => "-",
            (_, true, _) => "+",
            (_, _, true) => " ",
            _ => "",
        };
        if self.zero && !self.left {
            let width = self.width.saturating_sub(sign.len());
            return format!("{sign}{digits:0>width$}");
        }
        self.text(&format!("{sign}{digits}"))
    }

    fn hexadecimal(&self, verb: char, whole: i64) -> String {
        let sign = if whole < 0 { "-" } else { "" };
        let prefix = if self.sharp { "0x" } else { "" };
        self.signed(&cased(verb, &format!("{sign}{prefix}{:x}", whole.unsigned_abs())))
    }
}

fn read_number(chars: &mut Peekable<Chars<'_>>) -> Result<usize, String> {
    let mut digits = String::new();
    while let Some(digit) = chars.next_if(char::is_ascii_digit) {
        digits.push(digit);
    }
    if digits.is_empty() { Ok(0) } else { check_width(&digits) }
}

fn mismatch(verb: char, value: &Value) -> String {
    match value {
        Value::Null => format!("%!{verb}(<nil>)"),
        _ => format!("%!{verb}({}={})", go_type(value), verbose(value)),
    }
}

fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}

fn cased(verb: char, text: &str) -> String {
    if verb == 'X' { text.to_uppercase() } else { text.to_owned() }
}

/// Returns the text in quotes. For printable characters, Go and JSON write quoted text in the same
/// way.
fn quote(text: &str) -> String {
    Value::from(text).to_string()
}
