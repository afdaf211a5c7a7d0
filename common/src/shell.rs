//! Splits a command into words.
//!
//! The crate `shlex` would change commands that Docker runs: it drops all words from a `#` on, and
//! makes an empty word of a backslash that continues a line.

/// Splits a text at white space outside of quotes. Within double quotes, a backslash escapes only
/// `"`, `\`, `$`, a backquote and a line end. Within single quotes, it escapes nothing. Returns `None`
/// if a quote is not closed, or if the text ends with a backslash.
#[must_use]
pub fn words(text: &str) -> Option<Vec<String>> {
    let (mut all, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (letter, quote) {
            _ if quote == Some(letter) => quote = None,
            ('\\', None | Some('"')) => match letters.next()? {
                '\n' => {}
                next if quote.is_none() || "\"\\$`".contains(next) => word.get_or_insert_default().push(next),
                next => word.get_or_insert_default().extend(['\\', next]),
            },
            ('"' | '\'', None) => (quote, word) = (Some(letter), Some(word.unwrap_or_default())),
            (' ' | '\t' | '\n' | '\r', None) => all.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    all.extend(word);
    quote.is_none().then_some(all)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::terminal::quote;

    #[test]
    fn commands_are_split_as_in_docker() {
        let cases: [(&str, &[&str]); 10] = [
            ("", &[]),
            ("  sh  -c 'echo \"a\" b' ", &["sh", "-c", "echo \"a\" b"]),
            (r#"echo "a \"b\" \n""#, &["echo", r#"a "b" \n"#]),
            (r"a\ b", &["a b"]),
            ("'' x", &["", "x"]),
            ("a'b'\"c\"", &["abc"]),
            (r"'a\'", &[r"a\"]),
            ("echo a #b", &["echo", "a", "#b"]),
            ("--color #fff", &["--color", "#fff"]),
            ("a \\\n  b\r\n", &["a", "b"]),
        ];
        for (text, wanted) in cases {
            assert_eq!(words(text).unwrap(), wanted, "{text}");
        }
        assert_eq!(["'", "\"a", "a\\"].map(words), [None, None, None]);
    }

    proptest! {
        #[test]
        fn quoted_words_stay_unchanged(list in proptest::collection::vec("[a '\"\\\\#$\n]{0,6}|\\PC{0,6}", 0..5)) {
            let quoted: Vec<String> = list.iter().map(|word| quote(word)).collect();
            prop_assert_eq!(words(&quoted.join(" ")).unwrap(), list);
        }
    }
}
