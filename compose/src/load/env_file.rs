//! Reads files with `NAME=value` lines: `.env`, env files and label files.

use super::interpolate::{Interpolator, Variables};
use crate::remark::{Place, Remarks, Result};
use crate::yaml::MemoryBudget;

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
        let mut lines = text.lines().zip(1..);
        while let Some((line, number)) = lines.next() {
            let (line, place) = (line.trim_start(), file.at_line(number));
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let line = line.strip_prefix("export ").unwrap_or(line);
            let (name, value) = line.split_once(['=', ':']).map_or((line, None), |(name, value)| (name, Some(value)));
            let name = name.trim();
            if name.is_empty() || name.contains(char::is_whitespace) {
                return Err(place.error("this line is not a variable; write NAME=value, or begin a comment with #"));
            }
            let value = match value {
                None => self.outer.iter().find_map(|outer| outer.get(name)).cloned(),
                Some(value) if self.is_raw => Some(value.to_owned()),
                Some(value) => {
                    let template = template(value, &mut lines.by_ref().map(|(line, _)| line));
                    let template = template.ok_or_else(|| place.error("a quote is not closed; add the second one"))?;
                    let variables = &[self.outer, &[&*found]].concat();
                    Some(
                        Interpolator { variables, remarks: self.remarks, budget: self.budget }
                            .text(&template, &place)?,
                    )
                }
            };
            found.extend(value.map(|value| (name.to_owned(), value)));
        }
        Ok(())
    }
}

/// Removes the quotes and the comment from a value, and escapes each literal `$` as `$$`. A quoted
/// value can span several lines. Returns `None` if the closing quote is missing.
fn template<'a>(value: &'a str, next_lines: &mut impl Iterator<Item = &'a str>) -> Option<String> {
    let mut letters = value.trim_start().chars();
    let Some(quote) = letters.next().filter(|first| matches!(first, '"' | '\'')) else {
        return Some(value.split_once(" #").map_or(value, |(value, _)| value).trim().to_owned());
    };
    let mut text = String::new();
    loop {
        match (letters.next(), quote) {
            (None, _) => {
                text.push('\n');
                letters = next_lines.next()?.chars();
            }
            (Some(letter), _) if letter == quote => return Some(text),
            (Some('\\'), _) if letters.as_str().starts_with(quote) => text.extend(letters.next()),
            (Some('\\'), '"') => match letters.clone().next().and_then(escape) {
                Some(meaning) => {
                    text.push_str(meaning);
                    letters.next();
                }
                None => text.push('\\'),
            },
            (Some('$'), '\'') => text.push_str("$$"),
            (Some(letter), _) => text.push(letter),
        }
    }
}

/// Returns the replacement for an escape sequence such as `\n` within double quotes.
fn escape(letter: char) -> Option<&'static str> {
    let meanings = [('n', "\n"), ('r', "\r"), ('t', "\t"), ('\\', "\\"), ('$', "$$")];
    meanings.into_iter().find_map(|(escaped, meaning)| (escaped == letter).then_some(meaning))
}
