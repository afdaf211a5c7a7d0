//! Reads files with `NAME=value` lines: `.env`, env files and label files.

use super::interpolate::{Interpolator, Variables};
use crate::remark::{Place, Remarks, Result};
use crate::yaml::{ENTRY_BYTES, MemoryBudget};

/// Reads one file of variables.
pub(super) struct EnvFileReader<'a> {
    /// Variables from outside the file, which the values can refer to. The first match counts.
    /// These variables have priority over variables from earlier lines of the file.
    pub(super) outer: &'a [&'a Variables],
    /// Whether quotes, `#` and `$` in values are ordinary characters.
    pub(super) is_raw: bool,
    pub(super) remarks: &'a mut Remarks,
    pub(super) budget: &'a mut MemoryBudget,
}

impl EnvFileReader<'_> {
    /// Adds the variables of a file to `found`. A name without a value gets its value from `outer`.
    pub(super) fn read(&mut self, text: &str, file: &Place, found: &mut Variables) -> Result<()> {
        let (mut rest, mut line, mut follows_quote) = (text, 1, false);
        while !rest.is_empty() {
            let after = match rest.trim_start_matches(is_blank) {
                start if start.starts_with(['#', '\n']) || start.is_empty() => {
                    start.split_once('\n').map_or("", |(_, after)| after)
                }
                start => self.variable(start, (&file.at_line(line), follows_quote), found)?,
            };
            let used = &rest[..rest.len() - after.len()];
            (rest, line, follows_quote) = (after, line + used.matches('\n').count(), !used.ends_with('\n'));
        }
        Ok(())
    }

    /// Reads the variable at the start of a text, and returns the rest. A variable ends with its
    /// line or with its closing quote. So another variable can follow a quote in the same line.
    fn variable<'t>(
        &mut self,
        text: &'t str,
        (place, follows_quote): (&Place, bool),
        found: &mut Variables,
    ) -> Result<&'t str> {
        let text = text.strip_prefix("export").filter(|rest| rest.starts_with(is_blank)).unwrap_or(text);
        let raw_end = self.is_raw.then(|| first_line(text).0.find('=')).flatten();
        let (name, rest) = text.split_at(raw_end.or_else(|| text.find(['=', ':', '\n'])).unwrap_or(text.len()));
        let name = name.trim();
        check_name(name, place, follows_quote)?;
        let (value, rest) = match rest.strip_prefix(['=', ':']) {
            None => {
                if follows_quote {
                    self.remarks.notice(place, "the word after the closing quote is not a part of the value");
                }
                (self.outer.iter().find_map(|outer| outer.get(name)).cloned(), first_line(rest).1)
            }
            Some(rest) if self.is_raw => (Some(first_line(rest).0.to_owned()), first_line(rest).1),
            Some(rest) => {
                let rest = rest.trim_start_matches(is_blank);
                if rest.starts_with("# ") {
                    let message =
                        format!("the comment is the value of {name}, as in Compose; write {name}=\"\" before it");
                    self.remarks.notice(place, message);
                }
                let (template, rest) =
                    template(rest).ok_or_else(|| place.error("a quote is not closed; add the second one"))?;
                let variables = &[self.outer, &[&*found]].concat();
                let mut interpolator =
                    Interpolator { variables, remarks: self.remarks, budget: self.budget, private_name: Some(name) };
                (Some(interpolator.text(&template, place)?), rest)
            }
        };
        if let Some(value) = value {
            if value.contains(char::REPLACEMENT_CHARACTER) {
                self.remarks.notice(place, format!("the value of {name} loses characters; save the file in UTF-8"));
            }
            self.budget.spend(ENTRY_BYTES + value.len(), place)?;
            found.insert(name.to_owned(), value);
        }
        Ok(rest)
    }
}

fn is_blank(letter: char) -> bool {
    letter.is_whitespace() && letter != '\n'
}

/// Returns the first line without its line break, and the text after this line.
fn first_line(text: &str) -> (&str, &str) {
    let (line, rest) = text.split_once('\n').unwrap_or((text, ""));
    (line.strip_suffix('\r').unwrap_or(line), rest)
}

fn check_name(name: &str, place: &Place, follows_quote: bool) -> Result<()> {
    let is_usual = |letter: char| letter.is_alphanumeric() || "_.-[]".contains(letter);
    if follows_quote && (name.is_empty() || !name.chars().all(is_usual)) {
        return Err(place.error("a value continues after its closing quote; write \\\" or \\' for a quote inside it"));
    }
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err(place.error("this line is not a variable; write NAME=value, or begin a comment with #"));
    }
    Ok(())
}

/// Removes the quotes and the comment from a value, and escapes each literal `$` as `$$`. A quoted
/// value can span several lines. Also returns the text after the value. Returns `None` if the
/// closing quote is missing.
fn template(value: &str) -> Option<(String, &str)> {
    let mut letters = value.chars();
    let Some(quote) = letters.next().filter(|first| matches!(first, '"' | '\'')) else {
        let (line, rest) = first_line(value);
        return Some((line.split_once(" #").map_or(line, |(value, _)| value).trim_end().to_owned(), rest));
    };
    let mut text = String::new();
    loop {
        let (letter, rest) = (letters.next()?, letters.as_str());
        match (letter, quote) {
            _ if letter == quote => return Some((text, rest)),
            ('\\', _) if rest.starts_with(quote) => text.extend(letters.next()),
            ('\\', '"') => {
                let (meaning, length) = escape(rest);
                text.push_str(&meaning);
                letters = rest[length..].chars();
            }
            ('\\', _) if rest.starts_with('\\') => text.extend([letter].into_iter().chain(letters.next())),
            ('$', '\'') => text.push_str("$$"),
            _ => text.push(letter),
        }
    }
}

/// Reads an escape sequence such as `\n` within double quotes. The text begins after the backslash.
/// Returns the replacement, and the number of bytes that the sequence takes from the text.
fn escape(text: &str) -> (String, usize) {
    let octal = text.get(1..4).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_digit()));
    let meaning = match text.chars().next() {
        Some('0') => match octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(code) => return (char::from(code).to_string(), 4),
            None => "\\",
        },
        Some('a') => "\x07",
        Some('b') => "\x08",
        Some('f') => "\x0c",
        Some('n') => "\n",
        Some('r') => "\r",
        Some('t') => "\t",
        Some('v') => "\x0b",
        Some('\\') => "\\",
        Some('$') => "$$",
        _ => return ("\\".to_owned(), 0),
    };
    (meaning.to_owned(), 1)
}
