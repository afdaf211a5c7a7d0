//! Splits the arguments of Dockerfile instructions into words, expands their variables, and removes
//! their quotes. Builds and `commit --change` share these rules.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;

use super::quoted;

/// A result whose error says what is wrong with a text.
pub type Checked<T> = Result<T, String>;

/// A word with deeper `${…}` is refused.
const NESTING_MAX: usize = 64;

/// A plan that needs more text is refused. Each `ENV A=$A$A` doubles the size of a value.
const TEXT_MIB_MAX: usize = 64;

/// Counts the bytes of text that one plan creates.
#[derive(Debug, Default)]
pub struct TextBudget(Cell<usize>);

impl TextBudget {
    /// Counts more bytes.
    ///
    /// # Errors
    /// If the plan has created too much text.
    pub fn spend(&self, bytes: usize) -> Checked<()> {
        self.0.set(self.0.get().saturating_add(bytes));
        if self.0.get() > TEXT_MIB_MAX << 20 {
            return Err(format!("the file expands to more than {TEXT_MIB_MAX} MiB; use shorter variables"));
        }
        Ok(())
    }
}

/// Variables in the order of their first definition.
#[derive(Clone, Debug, Default)]
pub struct Variables(BTreeMap<String, (usize, String)>);

impl Variables {
    /// Returns the value of a variable.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|(_, value)| value.as_str())
    }

    /// Sets a variable. An existing one keeps its position.
    pub fn set(&mut self, name: &str, value: &str) {
        let position = self.0.len();
        self.0.entry(name.to_owned()).or_insert((position, String::new())).1 = value.to_owned();
    }

    /// Returns the names and the values.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut entries: Vec<_> = self.0.iter().collect();
        entries.sort_by_key(|(_, (position, _))| position);
        entries.into_iter().map(|(name, (_, value))| (name.as_str(), value.as_str()))
    }

    /// Returns each variable as `NAME=value`.
    pub fn assignments(&self) -> Vec<String> {
        self.pairs().map(|(name, value)| format!("{name}={value}")).collect()
    }
}

/// Expands words with one set of variables.
#[derive(Clone, Copy, Debug)]
pub struct Expander<'a> {
    variables: &'a Variables,
    budget: &'a TextBudget,
    unset: Option<&'a RefCell<BTreeSet<String>>>,
    escape: char,
    keeps_quotes: bool,
    keeps_escapes: bool,
    depth: usize,
}

impl<'a> Expander<'a> {
    /// Returns an expander for a file with this escape character.
    pub fn new(variables: &'a Variables, budget: &'a TextBudget, escape: char) -> Self {
        Self { variables, budget, unset: None, escape, keeps_quotes: false, keeps_escapes: false, depth: 0 }
    }

    /// Returns an expander that adds the names of the variables without a value to `unset`.
    pub fn noting(self, unset: &'a RefCell<BTreeSet<String>>) -> Self {
        Self { unset: Some(unset), ..self }
    }

    /// Expands one word.
    ///
    /// # Errors
    /// If the text is malformed, or if the budget is spent.
    pub fn word(self, text: &str) -> Checked<String> {
        self.until(&mut &*text, None).map_err(|reason| format!("cannot expand {}: {reason}", quoted(text)))
    }

    /// Expands the value of a flag. An empty result counts as no flag.
    ///
    /// # Errors
    /// If the text is malformed, or if the budget is spent.
    pub fn flag(self, text: Option<&str>) -> Checked<Option<String>> {
        Ok(Some(self.word(text.unwrap_or_default())?).filter(|it| !it.is_empty()))
    }

    /// Expands the body of a heredoc, in which quotes have no meaning.
    ///
    /// # Errors
    /// If the text is malformed, or if the budget is spent.
    pub fn heredoc(self, text: &str) -> Checked<String> {
        Self { keeps_quotes: true, escape: '\\', ..self }.word(text)
    }

    /// Consumes `rest` up to and including `end`.
    fn until(self, rest: &mut &str, end: Option<char>) -> Checked<String> {
        let (mut out, in_quotes) = (String::new(), end == Some('"'));
        while let Some(letter) = take(rest) {
            match letter {
                _ if Some(letter) == end => return Ok(out),
                '$' => out += &self.variable(rest)?,
                _ if letter == self.escape && (!in_quotes || rest.starts_with(['"', '$', letter])) => {
                    if self.keeps_escapes {
                        out.push('\\');
                    }
                    out.extend(take(rest));
                }
                '"' if !self.keeps_quotes => out += &self.until(rest, Some('"'))?,
                '\'' if !self.keeps_quotes && !in_quotes => {
                    let text;
                    (text, *rest) = rest.split_once('\'').ok_or("the closing ' is missing")?;
                    out += text;
                }
                _ => out.push(letter),
            }
        }
        end.map_or(Ok(out), |end| Err(format!("the closing {end} is missing")))
    }

    /// Consumes the text after a `$`.
    fn variable(self, rest: &mut &str) -> Checked<String> {
        let has_braces = skip(rest, '{');
        let name = take_name(rest);
        let value = self.variables.get(name).unwrap_or_default();
        self.budget.spend(value.len())?;
        if let Some(unset) = self.unset.filter(|_| !name.is_empty() && self.variables.get(name).is_none()) {
            unset.borrow_mut().insert(name.to_owned());
        }
        match name {
            "" if has_braces => Err("a name must follow ${".to_owned()),
            "" => Ok("$".to_owned()),
            _ if !has_braces || skip(rest, '}') => Ok(value.to_owned()),
            _ if self.depth == NESTING_MAX => Err(format!("it has more than {NESTING_MAX} levels of ${{")),
            _ => Self { depth: self.depth + 1, ..self }.modified(name, rest),
        }
    }

    /// Consumes the text after `${NAME`.
    fn modified(self, name: &str, rest: &mut &str) -> Checked<String> {
        let has_colon = skip(rest, ':');
        let value = self.variables.get(name).filter(|value| !has_colon || !value.is_empty());
        match take(rest).ok_or("the closing } is missing")? {
            operator @ ('-' | '+' | '?') => match (operator, value, self.until(rest, Some('}'))?) {
                ('-', None, word) | ('+', Some(_), word) => Ok(word),
                ('?', None, word) if word.is_empty() => Err(format!("{name} needs a value")),
                ('?', None, word) => Err(format!("{name} needs a value: {}", quoted(&word))),
                _ => Ok(value.unwrap_or_default().to_owned()),
            },
            operator @ ('#' | '%' | '/') if !has_colon => self.edited(value.unwrap_or_default(), operator, rest),
            _ => Err("after the name, a Dockerfile allows only }, :-, :+, :?, -, +, ?, #, % and /".to_owned()),
        }
    }

    /// Removes a prefix (`#`) or a suffix (`%`) of `value`, or replaces a part (`/`).
    fn edited(self, value: &str, operator: char, rest: &mut &str) -> Checked<String> {
        let is_double = skip(rest, operator);
        let raw = Self { keeps_escapes: true, ..self };
        let pattern = raw.until(rest, Some(if operator == '/' { '/' } else { '}' }))?;
        // A match takes time in proportion to both lengths.
        self.budget.spend(pattern.len().saturating_mul(value.len() + 100))?;
        let (before, star, after) = match (operator, is_double) {
            ('#', false) => ("^", ".*?", "(.*)"),
            ('#', true) => ("^", ".*", "(.*)"),
            ('%', false) => ("^(.*)", ".*", "$"),
            ('%', true) => ("^(.*?)", ".*", "$"),
            _ => ("", ".*", ""),
        };
        let regex = Regex::new(&format!("(?s){before}{}{after}", to_regex(&pattern, star)));
        let regex = regex.map_err(|_| "the pattern is too long")?;
        if operator != '/' {
            return Ok(regex.replace(value, "$1").into_owned());
        }
        let replacement = raw.until(rest, Some('}'))?;
        self.budget.spend(replacement.len().saturating_mul(regex.find_iter(value).count()))?;
        Ok(regex.replacen(value, usize::from(!is_double), regex::NoExpand(&replacement)).into_owned())
    }
}

/// Returns the first word and the trimmed rest. A space does not count in quotes, after `escape` or
/// after `<<`.
pub fn first_shell_word(text: &str, escape: Option<char>) -> (&str, &str) {
    let after_marker = text.strip_prefix("<<-").or(text.strip_prefix("<<")).map_or(text, str::trim_start);
    let (mut letters, mut quote) = (after_marker.char_indices(), None);
    while let Some((at, letter)) = letters.next() {
        match (quote, letter) {
            (None, _) if letter.is_whitespace() => {
                let (word, rest) = text.split_at(text.len() - after_marker.len() + at);
                return (word, rest.trim_start());
            }
            (None, '"' | '\'') => quote = Some(letter),
            _ if quote == Some(letter) => quote = None,
            (None | Some('"'), _) if escape == Some(letter) => _ = letters.next(),
            _ => {}
        }
    }
    (text, "")
}

/// Returns the words of a trimmed text. They keep their quotes.
pub fn shell_words(mut text: &str, escape: Option<char>) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let word;
        (word, text) = first_shell_word(text, escape);
        (!word.is_empty()).then_some(word)
    })
}

/// Returns the strings of a JSON array, or `None` if the text is not one.
///
/// # Errors
/// If an item is no string.
pub fn json_array(text: &str) -> Checked<Option<Vec<String>>> {
    if serde_json::from_str::<Vec<serde::de::IgnoredAny>>(text).is_err() {
        return Ok(None);
    }
    serde_json::from_str(text).map_err(|_| "the array may contain only strings; put each item in quotes".to_owned())
}

fn to_regex(mut pattern: &str, star: &str) -> String {
    let mut regex = String::new();
    while let Some(letter) = take(&mut pattern) {
        match letter {
            '*' => regex += star,
            '?' => regex += ".",
            '\\' => regex += &regex::escape(&take(&mut pattern).unwrap_or(letter).to_string()),
            _ => regex += &regex::escape(&letter.to_string()),
        }
    }
    regex
}

fn take(rest: &mut &str) -> Option<char> {
    let letter = rest.chars().next()?;
    *rest = &rest[letter.len_utf8()..];
    Some(letter)
}

fn skip(rest: &mut &str, letter: char) -> bool {
    rest.starts_with(letter) && take(rest).is_some()
}

/// Consumes a name. As in a shell, `$1` and `$@` are variables too.
fn take_name<'a>(rest: &mut &'a str) -> &'a str {
    let end = match rest.chars().next() {
        Some('@' | '*' | '#' | '?' | '-' | '$' | '!') => Some(1),
        Some('0'..='9') => rest.find(|it: char| !it.is_ascii_digit()),
        _ => rest.find(|it: char| !it.is_alphanumeric() && it != '_'),
    };
    let name;
    (name, *rest) = rest.split_at(end.unwrap_or(rest.len()));
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_expand_as_in_a_shell() {
        let (mut variables, budget) = (Variables::default(), TextBudget::default());
        for (name, value) in [("V", "1.2.3"), ("EMPTY", ""), ("P", "ä/b*"), ("Q", "'$V'")] {
            variables.set(name, value);
        }
        let expander = Expander::new(&variables, &budget, '\\');
        for (word, expected) in [
            ("$V-${V}x$Vx $ $1a$$", "1.2.3-1.2.3x $ a"),
            (r#"'$V' "$V 'a' \n\"" \$V\n $Q"#, r#"$V 1.2.3 'a' \n" $Vn '$V'"#),
            ("${EMPTY:-a},${EMPTY-a},${NO-${NO:-$V}}", "a,,1.2.3"),
            ("${EMPTY:+a},${EMPTY+a},${NO+a},${EMPTY?}", ",a,,"),
            ("${V#*.} ${V##*.} ${V%.*} ${V%%.*} ${V#x}", "2.3 3 1.2 1 1.2.3"),
            (r"${V/./_} ${V//./} ${P/\//-} ${P%\*} ${P#?}", "1_2.3 123 ä-b* ä/b /b*"),
        ] {
            assert_eq!(expander.word(word).as_deref(), Ok(expected), "{word}");
        }
        for word in ["${V", "${}", "'a", "\"a", "${V:1}", "${EMPTY:?}", "${V/a}", &"${A:-".repeat(100_000)] {
            assert!(expander.word(word).is_err(), "{word}");
        }
    }
}
