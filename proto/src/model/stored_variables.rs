//! Reads the env files that a follower stores, as far as managers must know them.
//!
//! Only the command of the follower evaluates the values exactly. The mask needs no more than their parts.

use std::collections::BTreeMap;
use std::fmt;

use skep_common::text::decode;
use skep_common::variable_mask::VariableMask;

use crate::pb;

/// References add at most so many bytes to the values of one follower. Further ones count as empty, and the mask
/// then finds their parts.
const REFERENCED_BYTES_MAX: usize = 64 << 10;

/// A part of an env file: one variable, a comment or an empty line.
pub struct EnvStatement<'a> {
    /// The whole statement.
    pub text: &'a str,
    /// It is empty if the text has no variable.
    pub name: &'a str,
    /// The value as it is written, with its quotes.
    pub value: &'a str,
}

impl fmt::Debug for EnvStatement<'_> {
    /// Omits the value, because logs must not contain it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Returns the first statement of a text. It ends with its line, or with its closing quote.
fn first_statement(text: &str) -> EnvStatement<'_> {
    let is_blank = |letter: char| letter.is_whitespace() && letter != '\n';
    let start = text.trim_start_matches(is_blank);
    let start = start.strip_prefix("export").filter(|rest| rest.starts_with(is_blank)).unwrap_or(start);
    let name_len = if start.starts_with('#') { 0 } else { start.find(['=', ':', '\n']).unwrap_or(start.len()) };
    let (name, rest) = start.split_at(name_len);
    let value = rest.strip_prefix(['=', ':']).unwrap_or(rest).trim_start_matches(is_blank);
    let quoted_len = value.chars().next().filter(|first| matches!(first, '"' | '\'')).and_then(|quote| {
        let mut is_escaped = true;
        let closes = |letter: char| {
            let closes = letter == quote && !is_escaped;
            is_escaped = letter == '\\' && !is_escaped;
            closes
        };
        Some(value.find(closes)? + 1)
    });
    let (value, rest) = value.split_at(quoted_len.or_else(|| value.find('\n')).unwrap_or(value.len()));
    let rest = rest.strip_prefix('\n').unwrap_or(rest);
    EnvStatement { text: &text[..text.len() - rest.len()], name: name.trim(), value: value.trim_end() }
}

/// Splits an env file into its statements.
pub fn statements(mut text: &str) -> impl Iterator<Item = EnvStatement<'_>> {
    std::iter::from_fn(move || {
        let first = (!text.is_empty()).then(|| first_statement(text))?;
        text = &text[first.text.len()..];
        Some(first)
    })
}

impl pb::Follower {
    /// Returns the mask that keeps the stored variables out of messages.
    #[must_use]
    pub fn variable_mask(&self) -> VariableMask {
        self.variable_mask_beside("")
    }

    /// Does the same for readers who know these names, besides that of the follower.
    #[must_use]
    pub fn variable_mask_beside(&self, names: &str) -> VariableMask {
        let (mut mask, mut known) = (VariableMask::beside(&format!("{} {names}", self.name)), KnownValues::default());
        let Some(secrets) = &self.secrets else { return mask };
        for (name, value) in secrets.env_sources.iter().flat_map(|source| &source.shell) {
            mask.add(name, value);
            known.values.insert(name.clone(), value.clone());
        }
        for file in &secrets.env_files {
            for statement in statements(&decode(file).lossy).filter(|it| !it.name.is_empty()) {
                let value = known.evaluate(statement.value);
                mask.add(statement.name, &value);
                known.values.insert(statement.name.to_owned(), value);
            }
        }
        mask
    }
}

/// The variables to which a later line can refer.
#[derive(Default)]
struct KnownValues {
    values: BTreeMap<String, String>,
    referenced_bytes: usize,
}

impl KnownValues {
    /// Returns a value without its quotes and its comment. Escapes stay, because the mask ignores them.
    fn evaluate(&mut self, written: &str) -> String {
        let inside = |quote: char| written.strip_prefix(quote)?.strip_suffix(quote);
        match (inside('\''), inside('"')) {
            (Some(literal), _) => literal.to_owned(),
            (_, Some(template)) => self.expand(&template.replace("\\n", "\n").replace("\\$", "$$")),
            _ => self.expand(written.split_once(" #").map_or(written, |(value, _)| value).trim_end()),
        }
    }

    /// Replaces `$NAME`, `${NAME}` and `$$`.
    fn expand(&mut self, mut rest: &str) -> String {
        let mut done = String::new();
        while let Some((before, after)) = rest.split_once('$') {
            done.push_str(before);
            let Some((name, following)) = reference(after) else {
                done.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
                continue;
            };
            let value = self.values.get(name).map_or("", String::as_str);
            self.referenced_bytes += value.len();
            if self.referenced_bytes <= REFERENCED_BYTES_MAX {
                done.push_str(value);
            }
            rest = following;
        }
        done + rest
    }
}

/// Returns the name at the start of the text after a `$`, and the text after the reference.
fn reference(text: &str) -> Option<(&str, &str)> {
    let (inner, closing) = text.strip_prefix('{').map_or((text, ""), |inner| (inner, "}"));
    let rest = inner.trim_start_matches(|letter: char| letter.is_ascii_alphanumeric() || letter == '_');
    let name = &inner[..inner.len() - rest.len()];
    let is_name = name.starts_with(|first: char| !first.is_ascii_digit());
    if is_name { Some((name, rest.strip_prefix(closing)?)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mask_has_the_values_of_all_forms_of_lines() {
        let file = "A_KEY=first-value # a comment\nexport B_KEY='sec$ond value'\nC_KEY=\"th\\\"ird\\n\\$line\"\n\
                    WORD=fourth\nD_KEY=${WORD}-$OUTER\nHOST=${COMPOSE_PROJECT_NAME}.example.com\n";
        let shell = [("OUTER".to_owned(), "Fifth5th".to_owned())].into();
        let env_sources = vec![pb::EnvFileSource { shell, ..Default::default() }];
        let secrets = pb::FollowerSecrets { env_files: vec![file.into()], env_sources, ..Default::default() };
        let mask = pb::Follower { secrets: Some(secrets), ..Default::default() }.variable_mask();
        for (message, expected) in [
            ("first-value # a comment", "${A_KEY} # a comment"),
            ("sec$ond value", "${B_KEY}"),
            ("th\"ird\n$line", "${C_KEY}"),
            ("fourth-Fifth5th, Fifth5th", "${D_KEY}, ${OUTER}"),
            ("shop.example.com", "shop.example.com"),
        ] {
            assert_eq!(mask.hide(message), expected);
        }
    }
}
