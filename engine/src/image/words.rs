//! Splits the arguments of Dockerfile instructions into words, and replaces variables in them.

use std::iter::Peekable;
use std::str::Chars;

/// Splits a text at spaces, except for spaces in quotes or after a backslash. The quotes and
/// backslashes stay in the result. [`expand`] removes them later.
pub(super) fn split(text: &str) -> Vec<String> {
    let (mut words, mut word) = (Vec::new(), String::new());
    let (mut quote, mut letters) = (None, text.chars());
    while let Some(letter) = letters.next() {
        match letter {
            letter if letter.is_whitespace() && quote.is_none() => {
                words.extend((!word.is_empty()).then(|| std::mem::take(&mut word)));
                continue;
            }
            '\\' if quote != Some('\'') => {
                word.push(letter);
                word.extend(letters.next());
                continue;
            }
            '"' | '\'' if quote.is_none() => quote = Some(letter),
            letter if quote == Some(letter) => quote = None,
            _ => {}
        }
        word.push(letter);
    }
    words.extend((!word.is_empty()).then_some(word));
    words
}

/// Removes quotes and backslashes, and replaces `$NAME`, `${NAME}`, `${NAME:-DEFAULT}` and
/// `${NAME:+OTHER}`. `env` has the variables as `NAME=value`.
///
/// # Errors
/// If a quote or a brace is not closed, or if a variable uses unsupported syntax.
pub(super) fn expand(word: &str, env: &[String]) -> Result<String, &'static str> {
    Expansion { letters: word.chars().peekable(), env, depth: 0 }.until(None)
}

/// Maximum nesting depth of variables, as in `${A:-${B:-c}}`.
const DEPTH_MAX: usize = 10;

struct Expansion<'a> {
    letters: Peekable<Chars<'a>>,
    env: &'a [String],
    depth: usize,
}

impl Expansion<'_> {
    /// Reads up to the first unquoted occurrence of the character `end`, or else the whole text.
    fn until(&mut self, end: Option<char>) -> Result<String, &'static str> {
        let mut result = String::new();
        while let Some(letter) = self.letters.next() {
            match letter {
                letter if Some(letter) == end => return Ok(result),
                '\'' => self.single_quoted(&mut result)?,
                '"' => self.double_quoted(&mut result)?,
                '\\' => result.extend(self.letters.next()),
                '$' => result.push_str(&self.variable()?),
                letter => result.push(letter),
            }
        }
        if end.is_none() { Ok(result) } else { Err("a brace is not closed") }
    }

    fn single_quoted(&mut self, result: &mut String) -> Result<(), &'static str> {
        loop {
            match self.letters.next().ok_or("a quote is not closed")? {
                '\'' => return Ok(()),
                letter => result.push(letter),
            }
        }
    }

    fn double_quoted(&mut self, result: &mut String) -> Result<(), &'static str> {
        loop {
            match self.letters.next().ok_or("a quote is not closed")? {
                '"' => return Ok(()),
                '$' => result.push_str(&self.variable()?),
                '\\' => {
                    let next = self.letters.next().ok_or("a quote is not closed")?;
                    result.extend((!matches!(next, '"' | '$' | '\\')).then_some('\\'));
                    result.push(next);
                }
                letter => result.push(letter),
            }
        }
    }

    /// Reads a variable after its `$` and returns its value. If the variable is not set, the value
    /// is empty.
    fn variable(&mut self) -> Result<String, &'static str> {
        if self.letters.next_if_eq(&'{').is_none() {
            let name = self.name();
            return Ok(if name.is_empty() { "$".to_owned() } else { self.value(&name).unwrap_or_default() });
        }
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err("its variables are nested too deeply");
        }
        let name = self.name();
        let value = self.value(&name);
        let ignores_empty = self.letters.next_if_eq(&':').is_some();
        let value = value.filter(|value| !ignores_empty || !value.is_empty());
        let result = match self.letters.next() {
            Some('}') if !name.is_empty() && !ignores_empty => value.unwrap_or_default(),
            Some('-') => {
                let default = self.until(Some('}'))?;
                value.unwrap_or(default)
            }
            Some('+') => {
                let other = self.until(Some('}'))?;
                value.map_or_else(String::new, |_| other)
            }
            _ => return Err("supported variables are $NAME, ${NAME}, ${NAME:-DEFAULT} and ${NAME:+OTHER}"),
        };
        self.depth -= 1;
        Ok(result)
    }

    fn name(&mut self) -> String {
        let mut name = String::new();
        while let Some(letter) = self.letters.next_if(|letter| letter.is_ascii_alphanumeric() || *letter == '_') {
            name.push(letter);
        }
        name
    }

    fn value(&self, name: &str) -> Option<String> {
        let value = self.env.iter().rev().find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
        value.map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn quoted_spaces_do_not_separate_words() {
        let words = split(r#" a="b c"  d\ e 'f "g' h"#);
        assert_eq!(words, [r#"a="b c""#, r"d\ e", r#"'f "g'"#, "h"]);
        assert!(split("  ").is_empty());
    }

    #[test]
    fn dockerfile_arguments_are_expanded_like_in_a_shell() {
        let env = ["A=1".to_owned(), "EMPTY=".to_owned(), "A=2".to_owned()];
        for (word, expected) in [
            ("x$A-${A}", "x2-2"),
            (r#""$A \" \n"'$A'"#, r#"2 " \n$A"#),
            (r"\$A$", "$A$"),
            ("${B:-d$A}", "d2"),
            ("${EMPTY:-d}${EMPTY-d}", "d"),
            ("${A:+yes}${B:+no}${B}", "yes"),
        ] {
            assert_eq!(expand(word, &env).as_deref(), Ok(expected), "{word}");
        }
        for word in ["\"a", "'a", "${A", "${A:-", "${A:?x}", "${}", &"${A:-".repeat(50)] {
            assert!(expand(word, &env).is_err(), "{word}");
        }
    }

    proptest! {
        #[test]
        fn expanding_random_text_does_not_panic(text in "[ a\"'\\\\${}:+A-]{0,30}|\\PC{0,30}") {
            for word in split(&text) {
                let _ = expand(&word, &["A=1".to_owned()]);
            }
        }
    }
}
