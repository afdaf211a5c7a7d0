//! Parses durations and command lines.

use skep_common::duration;

/// Reads a duration such as `1m30s`. Returns milliseconds, rounded up. An empty text is zero.
pub(crate) fn duration_ms(text: &str) -> Option<u64> {
    let nanos = if text.is_empty() { 0 } else { u64::try_from(duration::parse(text)?.as_nanos()).ok()? };
    Some(nanos.div_ceil(1_000_000))
}

/// Splits a command into words as a shell does. Returns `None` if a closing quotation mark is
/// missing.
pub(crate) fn words(text: &str) -> Option<Vec<String>> {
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

/// Returns the known word that is most similar to a misspelled word.
pub(crate) fn similar<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    let distances = known.iter().map(|candidate| (strsim::osa_distance(word, candidate), *candidate));
    distances.filter(|(distance, _)| *distance <= (word.len() / 3).clamp(1, 3)).min().map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_rounded_up_to_milliseconds() {
        assert_eq!(["", "0", "10us", "250ms", "1m30s"].map(duration_ms), [0, 0, 1, 250, 90_000].map(Some));
        assert_eq!(["30", "-1s", "10000000h"].map(duration_ms), [None; 3]);
    }

    #[test]
    fn commands_are_split_as_in_a_shell() {
        assert_eq!(
            words("sh -c 'a \"b\"' \"\\\"\\d\" e\\ f \\\n ''").unwrap(),
            ["sh", "-c", "a \"b\"", "\"\\d", "e f", ""]
        );
        assert_eq!(words("echo 'a"), None);
    }
}
