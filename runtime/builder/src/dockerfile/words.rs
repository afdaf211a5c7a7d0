//! Splits the text of an instruction into flags and words.

use skep_wire::build::expand::first_shell_word;

use super::{Checked, quoted};

/// Returns the text before the first space, and the trimmed rest.
pub(super) fn first_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(|it: char| it.is_ascii_whitespace()).unwrap_or((text, ""));
    (word, rest.trim())
}

/// Removes the quotes and the escape characters of a word.
pub(super) fn unquote(word: &str, escape: char) -> String {
    let (mut letters, mut quote, mut plain) = (word.chars(), None, String::new());
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (None, '"' | '\'') => quote = Some(letter),
            _ if quote == Some(letter) => quote = None,
            _ if letter == escape => plain.extend(letters.next()),
            _ => plain.push(letter),
        }
    }
    plain
}

/// Parses the value of a switch. A switch without a value is on.
pub(crate) fn parse_bool(name: &str, value: &str) -> Checked<bool> {
    match value.to_ascii_lowercase().as_str() {
        "" | "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => Err(format!("{name} must be true or false, not {}", quoted(value))),
    }
}

/// Splits the value of `--mount` into keys in lower case and values. Quotes protect commas.
pub(crate) fn mount_fields(text: &str) -> impl Iterator<Item = (String, &str)> {
    let mut in_quotes = false;
    let fields = text.split(move |letter| {
        in_quotes ^= letter == '"';
        letter == ',' && !in_quotes
    });
    fields.map(|field| {
        let field = field.strip_prefix('"').and_then(|it| it.strip_suffix('"')).unwrap_or(field);
        let (key, value) = field.split_once('=').unwrap_or((field, ""));
        (key.to_ascii_lowercase(), value)
    })
}

/// The flags of an instruction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StatementFlags(Vec<(&'static str, String)>);

impl StatementFlags {
    /// Reads the flags at the start of `text`, and returns the rest too.
    pub(super) fn parse<'a>(keyword: &str, mut text: &'a str, escape: char) -> Checked<(Self, &'a str)> {
        let known: &[&str] = match keyword {
            "FROM" => &["platform"],
            "RUN" => &["mount", "network", "security", "device"],
            "COPY" => &["from", "chown", "chmod", "link", "exclude", "parents"],
            "ADD" => &["chown", "chmod", "link", "exclude", "checksum", "keep-git-dir", "unpack"],
            "HEALTHCHECK" => &["interval", "timeout", "start-period", "start-interval", "retries"],
            _ => &[],
        };
        let mut flags = Self(Vec::new());
        while let Some(rest) = text.strip_prefix("--") {
            let word;
            (word, text) = first_shell_word(rest, Some(escape));
            if word.is_empty() {
                break;
            }
            let word = unquote(word, escape);
            let (name, value) = word.split_once('=').unwrap_or((&word, ""));
            let Some(&name) = known.iter().find(|it| **it == name) else {
                let list = if known.is_empty() { "no flags".to_owned() } else { format!("--{}", known.join(", --")) };
                return Err(format!("unknown flag {}; {keyword} has {list}", quoted(&format!("--{name}"))));
            };
            if matches!(name, "link" | "parents" | "keep-git-dir" | "unpack") {
                parse_bool(&format!("--{name}"), value)?;
            } else if !word.contains('=') {
                return Err(format!("the flag --{name} needs a value; write --{name}=VALUE"));
            }
            if !matches!(name, "mount" | "exclude" | "device") && flags.all(name).next().is_some() {
                return Err(format!("the flag --{name} occurs twice"));
            }
            flags.0.push((name, value.to_owned()));
        }
        Ok((flags, text))
    }

    pub(crate) fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, _)| *key == name).map(|(_, value)| value.as_str())
    }

    /// Returns the value of a flag, unless it is empty.
    pub(crate) fn get(&self, name: &'static str) -> Option<&str> {
        self.all(name).find(|value| !value.is_empty())
    }

    pub(crate) fn switch(&self, name: &'static str) -> Option<bool> {
        parse_bool(name, self.all(name).next()?).ok()
    }
}
