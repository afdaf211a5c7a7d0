//! Escapes the characters with which a text could control a terminal or a shell.
//!
//! The escape sequences for terminals are those of JSON. So a JSON text stays valid, and keeps its
//! values.

/// Returns whether a character is a control code, or changes the direction of the following text.
#[must_use]
pub fn is_control(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes all control codes, so that the text is a part of one line.
#[must_use]
pub fn escape_line(text: &str) -> String {
    escape(text, &[])
}

/// Escapes all control codes except line feeds and tabs.
#[must_use]
pub fn escape_lines(text: &str) -> String {
    escape(text, &['\n', '\t'])
}

/// Quotes a word for a shell, if necessary.
#[must_use]
pub fn quote(word: &str) -> String {
    let is_plain = !word.is_empty() && word.chars().all(|it| it.is_ascii_alphanumeric() || "_-./=:,".contains(it));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

fn escape(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            _ if !is_control(letter) || kept.contains(&letter) => escaped.push(letter),
            '\n' | '\r' | '\t' => escaped.extend(letter.escape_default()),
            _ => escaped.push_str(&format!("\\u{:04x}", u32::from(letter))),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_codes_become_escape_sequences() {
        let text = "\x1b]0;T\x07 \x7f\u{9b}\u{202e}\u{e4}\\\r\t\n";
        assert_eq!(escape_line(text), "\\u001b]0;T\\u0007 \\u007f\\u009b\\u202e\u{e4}\\\\r\\t\\n");
        assert_eq!(escape_lines(text), "\\u001b]0;T\\u0007 \\u007f\\u009b\\u202e\u{e4}\\\\r\t\n");
    }
}
