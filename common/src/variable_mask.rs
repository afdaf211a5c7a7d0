//! Replaces the values of variables in a message by their names, so that it quotes a file as it was written.
//!
//! A message can quote, escape, split or cut a value, and change its case. So the mask searches for the parts that a
//! message and a value have in common, and ignores case, quotes and backslashes. It then judges each part: the
//! words of a sentence must stay, also if a value has them too.
//!
//! The mask reveals whether a text is part of a value. So it must never pass a text that its reader has chosen.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;

use crate::mask::{is_secret_name, passwords};

/// A shorter part is hidden only if it stands alone between quotes.
const PART_MIN: usize = 4;

/// A shorter part is hidden only if no letter or digit of the message touches it.
const INNER_PART_MIN: usize = 8;

/// A shorter word, such as `amd64`, is no secret unless the name of its variable says so.
const RANDOM_WORD_MIN: usize = 6;

/// A longer word is not ordinary.
const ORDINARY_WORD_MAX: usize = 12;

/// A longer name, such as that of a database, is not harmless.
const HARMLESS_NAME_MAX: usize = 20;

/// A longer secret, such as a key in JSON, is no passphrase. Its ordinary words stay.
const PASSPHRASE_MAX: usize = 64;

/// Further repeats of the same letters in one value begin no search. The limit bounds the time.
const REPEATS_MAX: usize = 4;

/// These values are no secrets under any name.
const SWITCHES: [&str; 8] = ["true", "false", "yes", "no", "on", "off", "none", "null"];

/// Hides the values of some variables.
#[derive(Default)]
pub struct VariableMask {
    /// Text that the readers of the messages know, in lowercase.
    public: String,
    values: Vec<HiddenValue>,
    /// For the first letters of each possible part: the position of its value, and its position in that value.
    starts: HashMap<[char; PART_MIN], Vec<(usize, usize)>>,
}

impl fmt::Debug for VariableMask {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("VariableMask")
    }
}

impl VariableMask {
    /// Returns an empty mask for readers who know these names. It leaves plain values that are part of them. Otherwise,
    /// `shop_${PASSWORD}` would make advice useless, and tell the password to those who know the name of the service.
    #[must_use]
    pub fn beside(names: &str) -> Self {
        Self { public: names.to_lowercase(), ..Self::default() }
    }

    /// Adds a variable, and the passwords in its URLs and connection strings.
    pub fn add(&mut self, name: &str, value: &str) {
        let is_secret = is_secret_name(name) && !value.starts_with("/run/secrets/");
        self.add_value(name, value, is_secret);
        let settings = value.split([' ', ';', '&', '?']).filter_map(|setting| setting.split_once('='));
        let settings = settings.filter(|(key, _)| is_secret_name(key)).map(|(_, password)| password);
        for password in passwords(value.as_bytes()).map(|place| &value[place]).chain(settings) {
            self.add_value(name, password, true);
        }
    }

    fn add_value(&mut self, name: &str, text: &str, is_secret: bool) {
        let is_switch = SWITCHES.iter().any(|word| word.eq_ignore_ascii_case(text))
            || (text.len() < PART_MIN && text.bytes().all(|byte| byte.is_ascii_digit()));
        let is_public = !has_random_word(text) && self.public.contains(&text.to_lowercase());
        if is_switch || is_public || (!is_secret && is_harmless(text)) {
            return;
        }
        let (value, number) = (HiddenValue::new(name, text, is_secret), self.values.len());
        for (position, first) in value.folded.letters.array_windows::<PART_MIN>().enumerate() {
            if position == 0 || value.is_secret[position] {
                let known = self.starts.entry(*first).or_default();
                if known.iter().rev().take_while(|(other, _)| *other == number).count() < REPEATS_MAX {
                    known.push((number, position));
                }
            }
        }
        self.values.push(value);
    }

    /// Returns a message with `${NAME}` in place of each value, and of each part that reveals one.
    #[must_use]
    pub fn hide(&self, message: &str) -> String {
        if self.values.is_empty() {
            return message.to_owned();
        }
        let message = FoldedText::new(message);
        let mut parts = self.common_parts(&message);
        parts.extend(self.quoted_parts(&message));
        parts.sort_by_key(|part| (part.letters.start, usize::MAX - part.letters.end));
        let mut merged: Vec<FoundPart<'_>> = Vec::new();
        for part in parts {
            match merged.last_mut() {
                Some(last) if last.continues_with(&part) => last.letters.end = last.letters.end.max(part.letters.end),
                _ => merged.push(part),
            }
        }
        let (mut shown, mut used) = (String::new(), 0);
        for part in merged {
            let bytes = message.bytes(&part.letters);
            shown.extend([&message.text[used..bytes.start], "${", part.name, "}"]);
            used = bytes.end;
        }
        shown + &message.text[used..]
    }

    fn common_parts(&self, message: &FoldedText) -> Vec<FoundPart<'_>> {
        let (mut parts, mut at) = (Vec::new(), 0);
        while let Some(first) = message.letters[at..].first_chunk::<PART_MIN>() {
            let starts = self.starts.get(first).into_iter().flatten();
            let found = starts.filter_map(|&(number, position)| self.values[number].part_at(position, message, at));
            let longest = found.max_by_key(|part| (part.letters.len(), part.is_whole));
            at = longest.as_ref().map_or(0, |part| part.letters.end).max(at + 1);
            parts.extend(longest);
        }
        parts
    }

    /// Finds the parts that a reader of the value has split off and quoted, such as the host of `HOST:PORT`.
    fn quoted_parts(&self, message: &FoldedText) -> Vec<FoundPart<'_>> {
        let mut parts = Vec::new();
        for quote in ['"', '\'', '`'] {
            let quotes = Vec::from_iter(message.text.match_indices(quote).map(|(offset, _)| offset));
            for &[opening, closing] in quotes.array_windows::<2>() {
                let [start, end] = [opening + 1, closing].map(|it| message.offsets.partition_point(|own| *own < it));
                let quoted = &message.letters[start..end];
                let is_candidate = quoted.len() <= PASSPHRASE_MAX && quoted.iter().any(|it| it.is_alphanumeric());
                if is_candidate && let Some(value) = self.values.iter().find(|value| value.has_piece(quoted)) {
                    parts.push(FoundPart { name: &value.name, letters: start..end, is_whole: false });
                }
            }
        }
        parts
    }
}

/// The letters of a message that reveal a value.
struct FoundPart<'a> {
    name: &'a str,
    letters: Range<usize>,
    is_whole: bool,
}

impl FoundPart<'_> {
    fn continues_with(&self, next: &Self) -> bool {
        next.letters.start < self.letters.end || (next.letters.start == self.letters.end && next.name == self.name)
    }
}

/// A text, and its letters as the mask compares them.
struct FoldedText {
    text: String,
    letters: Vec<char>,
    /// The offset of each letter in the text.
    offsets: Vec<usize>,
}

impl FoldedText {
    fn new(text: &str) -> Self {
        // A control character counts as the letter of its escape.
        let fold = |letter: char| match letter {
            '\n' => 'n',
            '\r' => 'r',
            '\t' => 't',
            _ => letter.to_lowercase().next().unwrap_or(letter),
        };
        let kept = text.char_indices().filter(|(_, letter)| !matches!(letter, '\\' | '"' | '\''));
        let (offsets, letters) = kept.map(|(offset, letter)| (offset, fold(letter))).unzip();
        Self { text: text.to_owned(), letters, offsets }
    }

    /// Returns the bytes of one or more letters.
    fn bytes(&self, letters: &Range<usize>) -> Range<usize> {
        self.offsets[letters.start]..self.text.ceil_char_boundary(self.offsets[letters.end - 1] + 1)
    }

    /// Returns whether such a character stands before the letters, and whether one stands after them.
    fn touches(&self, letters: &Range<usize>, kind: fn(char) -> bool) -> [bool; 2] {
        let bytes = self.bytes(letters);
        [self.text[..bytes.start].ends_with(kind), self.text[bytes.end..].starts_with(kind)]
    }
}

struct HiddenValue {
    name: String,
    folded: FoldedText,
    /// For each letter: whether it belongs to a secret, or to an unusual word of a value with random words.
    is_secret: Vec<bool>,
}

impl HiddenValue {
    fn new(name: &str, text: &str, is_secret: bool) -> Self {
        let (is_separator, is_random) = (|letter: char| !letter.is_alphanumeric(), has_random_word(text));
        let counts = |word: &str| is_secret || (is_random && !is_ordinary(word.trim_end_matches(is_separator)));
        let of_bytes =
            text.split_inclusive(is_separator).flat_map(|word| std::iter::repeat_n(counts(word), word.len()));
        let (of_bytes, folded) = (Vec::from_iter(of_bytes), FoldedText::new(text));
        let is_secret = folded.offsets.iter().map(|offset| of_bytes[*offset]).collect();
        Self { name: name.to_owned(), folded, is_secret }
    }

    /// Returns the common part around the letter `position` of the value and the letter `at` of a message, if it
    /// reveals the value.
    fn part_at(&self, position: usize, message: &FoldedText, at: usize) -> Option<FoundPart<'_>> {
        let (own, other) = (&self.folded.letters, &message.letters);
        let before = own[..position].iter().rev().zip(other[..at].iter().rev()).take_while(|(a, b)| a == b).count();
        let after = own[position..].iter().zip(&other[at..]).take_while(|(a, b)| a == b).count();
        let mut part = position - before..position + after;
        // Punctuation beside a part belongs to the sentence.
        while part.start > 0 && !part.is_empty() && !own[part.start].is_alphanumeric() {
            part.start += 1;
        }
        while part.end < own.len() && !part.is_empty() && !own[part.end - 1].is_alphanumeric() {
            part.end -= 1;
        }
        if part.len() < PART_MIN {
            return None;
        }
        let (letters, is_whole) = (at + part.start - position..at + part.end - position, part.len() == own.len());
        let stands_alone = message.touches(&letters, char::is_alphanumeric) == [false; 2];
        let reveals =
            if is_whole { stands_alone || part.len() >= INNER_PART_MIN } else { self.reveals(&part, stands_alone) };
        reveals.then_some(FoundPart { name: &self.name, letters, is_whole })
    }

    fn reveals(&self, part: &Range<usize>, stands_alone: bool) -> bool {
        // Some word of each sentence lies by chance in the middle of a long key.
        let is_at_edge = self.folded.touches(part, char::is_alphanumeric) != [true; 2];
        let needed = if stands_alone && is_at_edge { PART_MIN } else { INNER_PART_MIN };
        if self.is_secret[part.clone()].iter().filter(|is_secret| **is_secret).count() < needed {
            return false;
        }
        let (text, bytes) = (&self.folded.text, self.folded.bytes(part));
        let start = text[..bytes.start].trim_end_matches(char::is_alphanumeric).len();
        let end = text.len() - text[bytes.end..].trim_start_matches(char::is_alphanumeric).len();
        !is_ordinary(&text[start..end]) || (self.folded.letters.len() <= PASSPHRASE_MAX && self.is_piece(part))
    }

    /// Returns whether a reader can split a part off. None splits a name such as `sk_test_1`.
    fn is_piece(&self, part: &Range<usize>) -> bool {
        self.folded.touches(part, |letter| letter.is_alphanumeric() || "_-".contains(letter)) == [false; 2]
    }

    fn has_piece(&self, letters: &[char]) -> bool {
        let starts = self.folded.letters.windows(letters.len()).enumerate().filter(|(_, own)| *own == letters);
        let mut pieces = starts.map(|(start, _)| start..start + letters.len()).filter(|part| self.is_piece(part));
        pieces.any(|part| {
            self.is_secret[part.clone()].contains(&true) || !is_harmless(&self.folded.text[self.folded.bytes(&part)])
        })
    }
}

/// Returns whether a word could be part of any sentence.
fn is_ordinary(word: &str) -> bool {
    let is_number = word.len() < RANDOM_WORD_MIN && word.chars().all(|letter| letter.is_ascii_digit());
    let is_spelled = word.chars().all(char::is_uppercase)
        || (word.starts_with(char::is_alphabetic) && word.chars().skip(1).all(char::is_lowercase));
    is_number || (is_spelled && word.chars().count() <= ORDINARY_WORD_MAX)
}

fn has_random_word(text: &str) -> bool {
    text.split(|letter: char| !letter.is_alphanumeric()).any(|word| word.len() >= RANDOM_WORD_MIN && !is_ordinary(word))
}

/// Returns whether a value is short, a plain name, or a list of sites. Users need these words in advice.
fn is_harmless(value: &str) -> bool {
    let is_name = value.len() <= HARMLESS_NAME_MAX && value.chars().all(|it| it.is_alphanumeric() || it == '_');
    let is_site = |word: &str| {
        let host = word.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
        host.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"*-.".contains(&byte))
            && host
                .rsplit_once('.')
                .is_some_and(|(_, top)| top.len() > 1 && top.bytes().all(|byte| byte.is_ascii_lowercase()))
    };
    ((value.len() < INNER_PART_MIN || is_name) && !has_random_word(value)) || value.split([' ', ',']).all(is_site)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn mask() -> VariableMask {
        let mut mask = VariableMask::default();
        for (name, value) in [
            ("TOKEN", "ghp_Zq81LmWx40PkRt77"),
            ("PASSWORD", "it's \"4\" me!"),
            ("PAIR_KEY", "ab:Kd9w/7"),
            ("ADMIN_PASS", "correct horse"),
            ("STRIPE_KEY", "sk_test_51Hx9fQ2"),
            ("SECRET", "change-this-in-production"),
            ("PEM_KEY", "MIIEvQIBADANBg\nkqhkiG9w0BAQEF"),
            ("DATABASE_URL", "postgres://shop:hunter@db:5432/shop"),
            ("SENTRY", "https://4f9a77c01be2@errors.example.com/3"),
            ("LOGIN", "ann-of-sales:let-me-in-now"),
            ("PIN_PASS", "x7"),
            ("BYPASS", "true"),
            ("DEBUG", "1"),
            ("MODE", "production"),
            ("DB", "shop_db"),
            ("TAG", "1.2.3"),
            ("HOSTS", "shop24.example.com www.example.com"),
            ("SITE", "https://shop24.example.com"),
        ] {
            mask.add(name, value);
        }
        mask
    }

    #[test]
    fn message_gets_the_names_of_the_values_that_it_repeats() {
        for (message, expected) in [
            (r#"not "TOKEN=ghp_Zq81LmWx40PkRt77""#, r#"not "TOKEN=${TOKEN}""#),
            ("pull ghp_zq81lmwx40pkrt77:latest", "pull ${TOKEN}:latest"),
            ("shop_xghp_Zq81LmWx40PkRt77x", "shop_x${TOKEN}x"),
            ("ghp_Z […] kRt77: too long", "${TOKEN} […] ${TOKEN}: too long"),
            (r#"not "redis --pass it's \"4\" me!""#, r#"not "redis --pass ${PASSWORD}""#),
            ("no program its 4 me!", "no program ${PASSWORD}"),
            (
                r#""ab": no host, "7" no protocol, Kd9w: no port"#,
                r#""${PAIR_KEY}": no host, "${PAIR_KEY}" no protocol, ${PAIR_KEY}: no port"#,
            ),
            ("correct: not found", "${ADMIN_PASS}: not found"),
            (r#""MIIEvQIBADANBg\nkqhkiG9w0BAQEF""#, r#""${PEM_KEY}""#),
            ("kqhkiG9w0BAQEF", "${PEM_KEY}"),
            ("open postgres://shop:hunter@db:5432/shop.", "open ${DATABASE_URL}."),
            ("hunter is wrong", "${DATABASE_URL} is wrong"),
            ("no user 4F9A77C01BE2", "no user ${SENTRY}"),
            (r#"no volume "ann-of-sales""#, r#"no volume "${LOGIN}""#),
            (r#"not "x7""#, r#"not "${PIN_PASS}""#),
        ] {
            assert_eq!(mask().hide(message), expected);
            assert_eq!(mask().hide(expected), expected);
        }
    }

    #[test]
    fn words_of_the_sentence_and_harmless_values_stay() {
        for message in [
            r#"read compose.yaml:1: "test" must be true or false, not "production""#,
            r#"the service "db" of "shop" needs postgres:17 at port 5432; change this"#,
            "npm test in production: see `skep service logs shop_db`, version 1.2.3",
            "run `skep stack follow shop --allow domain=shop24.example.com` for https://shop24.example.com",
            "a hunters' x7 at https://errors.example.com",
        ] {
            assert_eq!(mask().hide(message), message);
        }
    }

    #[test]
    fn plain_value_stays_if_the_reader_knows_it_as_a_name() {
        let mut mask = VariableMask::beside("acme-shop_postgres registry.test/Kd9w7Zq81Lm");
        for (name, value) in [("PROJECT", "acme-shop"), ("DB_PASSWORD", "postgres"), ("TOKEN", "Kd9w7Zq81Lm")] {
            mask.add(name, value);
        }
        assert_eq!(mask.hide("acme-shop_postgres: pull Kd9w7Zq81Lm"), "acme-shop_postgres: pull ${TOKEN}");
    }

    proptest! {
        #[test]
        fn long_part_of_a_key_never_stays(key in "([a-z][0-9][A-Z][:/'\" =é\\\\]?){8}", start in 0..12_usize, around in "\\PC{0,9}") {
            let mut mask = VariableMask::default();
            mask.add("KEY", &key);
            let part = String::from_iter(key.chars().skip(start).take(12));
            for written in [part.clone(), format!("{part:?}"), part.to_uppercase()] {
                let shown = mask.hide(&format!("{around}{written}{around}"));
                prop_assert!(!shown.contains(&written));
            }
        }

        #[test]
        fn any_text_can_be_masked(value in "[aB1é'\"\\\\ :/@`\n]{0,12}", message in "[aB1é'\"\\\\ :/@`\n]{0,30}") {
            let mut mask = VariableMask::default();
            mask.add("KEY", &value);
            mask.add("OTHER", &format!("a://{value}"));
            drop(mask.hide(&format!("{message}{value}{message}")));
        }
    }
}
