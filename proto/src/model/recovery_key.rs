//! Reads a recovery key as people save and type it.
//!
//! A target opens only with the exact text that it has stored. So a new target stores a text that can be
//! typed again, and a reader tries each text that its input may stand for. The input itself comes first,
//! because earlier releases stored all characters of a key file.

/// Minimum length of a recovery key in characters.
pub const CHARS_MIN: usize = 12;

/// A generated key has this many characters of [`ALPHABET`], in groups of four.
const GENERATED_CHARS: usize = 32;
const ALPHABET: &str = "0123456789abcdefghjkmnpqrstvwxyz";

/// Further spellings are not tried, because each one costs a run of scrypt.
const SPELLINGS_MAX: usize = 20;

/// Each combining accent, its letters, and the same letters with the accent. Keyboards and systems differ
/// in the form that they write. *Source*: the canonical decompositions of Unicode.
const ACCENTS: [(char, &str, &str); 13] = [
    ('\u{300}', "AEIOUaeiouЕИеи", "ÀÈÌÒÙàèìòùЀЍѐѝ"),
    ('\u{301}', "AEIOUYaeiouyCcLlNnRrSsZzГКгк", "ÁÉÍÓÚÝáéíóúýĆćĹĺŃńŔŕŚśŹźЃЌѓќ"),
    ('\u{302}', "AEIOUaeiouCcGgHhJjSsWwYy", "ÂÊÎÔÛâêîôûĈĉĜĝĤĥĴĵŜŝŴŵŶŷ"),
    ('\u{303}', "ANOanoIiUu", "ÃÑÕãñõĨĩŨũ"),
    ('\u{304}', "AaEeIiOoUu", "ĀāĒēĪīŌōŪū"),
    ('\u{306}', "AaEeGgIiOoUuУИиу", "ĂăĔĕĞğĬĭŎŏŬŭЎЙйў"),
    ('\u{307}', "CcEeGgIZz", "ĊċĖėĠġİŻż"),
    ('\u{308}', "AEIOUaeiouyYЕІеі", "ÄËÏÖÜäëïöüÿŸЁЇёї"),
    ('\u{30a}', "AaUu", "ÅåŮů"),
    ('\u{30b}', "OoUu", "ŐőŰű"),
    ('\u{30c}', "CcDdEeLlNnRrSsTtZz", "ČčĎďĚěĽľŇňŘřŠšŤťŽž"),
    ('\u{327}', "CcGgKkLlNnRrSsTt", "ÇçĢģĶķĻļŅņŖŗŞşŢţ"),
    ('\u{328}', "AaEeIiUu", "ĄąĘęĮįŲų"),
];

/// Returns the text without byte order marks, the zeros of UTF-16, empty lines and outer white space.
fn cleaned(text: &str) -> String {
    let text = text.replace(['\u{feff}', '\0', '\u{1a}'], "");
    Vec::from_iter(text.trim().split(['\r', '\n']).filter(|line| !line.is_empty())).join("\n")
}

/// Returns the key that a new target stores for this input.
///
/// # Errors
/// If a person could not type that key again, or if it is too short.
pub fn to_store(input: &str) -> Result<String, String> {
    let key = cleaned(input);
    let is_invisible =
        |it: char| it.is_control() || matches!(it, '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2060}');
    if key.contains('\n') {
        Err("the recovery key has several lines; keep only the line with the key".to_owned())
    } else if let Some(found) = key.chars().find(|it| is_invisible(*it)) {
        Err(format!("the recovery key has the invisible character U+{:04X}; remove it", u32::from(found)))
    } else if key.chars().count() < CHARS_MIN {
        Err(format!("the recovery key needs at least {CHARS_MIN} characters"))
    } else {
        Ok(key)
    }
}

/// Returns the keys that an input may stand for, the most likely first.
#[must_use]
pub fn spellings(input: &str) -> Vec<String> {
    let clean = cleaned(input);
    if clean.is_empty() {
        return Vec::new();
    }
    let generated = generated_keys(&clean);
    let mut all = vec![input.trim().to_owned(), clean.clone()];
    all.extend(generated.iter().map(|key| in_groups(key)));
    all.extend([format!("\u{feff}{clean}"), clean.replace('\n', "\r\n")]);
    all.extend([with_accents(&clean, true), with_accents(&clean, false)]);
    for line in clean.lines() {
        let line = line.replace('\u{200b}', "").replace('\u{a0}', " ");
        all.extend(
            [line.trim(), line.trim().trim_matches(['"', '\'', '“', '”', '„', '‘', '’', '`'])].map(String::from),
        );
    }
    // A second target may have got a copy of a generated key in another form.
    if let Some(key) = generated.first() {
        all.extend([in_groups(key).to_uppercase(), key.to_uppercase(), key.clone()]);
    }
    let mut distinct = Vec::new();
    for key in all {
        if !key.is_empty() && !distinct.contains(&key) && distinct.len() < SPELLINGS_MAX {
            distinct.push(key);
        }
    }
    distinct
}

/// Returns the characters of each generated key that a text may contain.
fn generated_keys(text: &str) -> Vec<String> {
    let text = text.to_ascii_lowercase().replace('o', "0").replace(['i', 'l'], "1");
    let is_separator = |it: char| !it.is_ascii_alphanumeric();
    let words: Vec<&str> = text.split(is_separator).filter(|word| !word.is_empty()).collect();
    let mut keys: Vec<String> = text.lines().map(|line| line.replace(is_separator, "")).collect();
    keys.push(words.concat());
    for length in [4, GENERATED_CHARS] {
        let runs = words.windows(GENERATED_CHARS / length).filter(|run| run.iter().all(|word| word.len() == length));
        keys.extend(runs.map(<[&str]>::concat));
    }
    keys.retain(|key| key.len() == GENERATED_CHARS && key.chars().all(|it| ALPHABET.contains(it)));
    keys
}

fn in_groups(key: &str) -> String {
    Vec::from_iter(key.as_bytes().chunks(4).map(String::from_utf8_lossy)).join("-")
}

/// Writes each letter with an accent as one character, or as two.
fn with_accents(text: &str, is_composed: bool) -> String {
    let mut text = text.to_owned();
    for (accent, plain, accented) in ACCENTS {
        for (letter, whole) in plain.chars().zip(accented.chars()) {
            let parts = format!("{letter}{accent}");
            text = if is_composed { text.replace(&parts, &whole.to_string()) } else { text.replace(whole, &parts) };
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const GENERATED: &str = "0abc-1def-2ghj-3kmn-4pqr-5stv-6wxy-7z89";

    /// Returns a text as UTF-16 without a byte order mark looks to a reader of UTF-8.
    fn wide(text: &str) -> String {
        text.chars().flat_map(|it| [it, '\0']).collect()
    }

    #[test]
    fn generated_key_is_found_however_it_was_copied() {
        for input in [
            GENERATED.to_uppercase(),
            GENERATED.replace('-', ""),
            GENERATED.replace('-', " – "),
            GENERATED.replace('-', "\r\n"),
            GENERATED.replace('0', "O").replace('1', "l"),
            format!("\u{feff}{GENERATED}\r\n"),
            wide(&format!("{GENERATED}\r\n")),
            format!("\"{GENERATED}\"\nfor the target offsite"),
            format!("Skep recovery code: {GENERATED} (keep safe)"),
            format!("KEY={}", GENERATED.replace('-', "")),
        ] {
            assert!(spellings(&input).iter().any(|it| it == GENERATED), "{input:?}");
        }
    }

    #[test]
    fn stored_key_is_found_from_another_form() {
        for (stored, input) in [
            ("\u{feff}correct horse", "correct horse\n"),
            ("\u{feff}correct horse", "\u{feff}correct horse\r\n"),
            (&wide("correct horse\r\n"), &wide("correct horse\r\n")),
            ("first line\r\nsecond line", "first line\nsecond line\n"),
            ("first line\nsecond line", "first line\r\nsecond line\r\n"),
            ("caf\u{e9} au lait", "cafe\u{301} au lait"),
            ("cafe\u{301} au lait", "caf\u{e9} au lait"),
            ("correct horse", "# offsite\n'correct\u{a0}horse'"),
            (&GENERATED.to_uppercase(), GENERATED),
        ] {
            assert!(spellings(input).iter().any(|it| it == stored), "{stored:?} from {input:?}");
        }
    }

    #[test]
    fn other_key_is_no_spelling() {
        assert!(!spellings(&GENERATED.replace('9', "8")).iter().any(|it| it == GENERATED));
        assert!(spellings(" \r\n").is_empty());
        assert_eq!(spellings(&Vec::from_iter((0..99).map(|it| it.to_string())).join("\n")).len(), SPELLINGS_MAX);
    }

    #[test]
    fn new_target_stores_only_what_a_person_can_type() {
        for (input, expected) in [
            ("\u{feff}correct horse\r\n", Ok("correct horse")),
            (&wide("correct horse\r\n"), Ok("correct horse")),
            ("0123456789ABCDEF0123456789ABCDEF", Ok("0123456789ABCDEF0123456789ABCDEF")),
            ("correct horse\nmy key", Err("several lines")),
            ("correct\thorse", Err("U+0009")),
            ("correct\u{200b} horse", Err("U+200B")),
            ("\u{feff}eleven char", Err("at least 12")),
        ] {
            match (to_store(input), expected) {
                (Err(error), Err(part)) => assert!(error.contains(part), "{error}"),
                (stored, expected) => assert_eq!(stored.ok().as_deref(), expected.ok()),
            }
        }
    }
}
