//! Parses durations, sizes and command lines.

/// Parses a decimal number and multiplies it by `unit`. Rounds down.
pub(crate) fn scaled(text: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = format!("{whole}{fraction}");
    let number: u128 = digits.parse().ok().filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()))?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    (number.checked_mul(unit.into())? / divisor).try_into().ok()
}

/// Splits a string into the decimal number at its start and the rest.
fn split_number(text: &str) -> (&str, &str) {
    text.split_at(text.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(text.len()))
}

/// Reads a size such as `512m` or `1.5GiB`. All units are powers of 1024.
pub(crate) fn bytes(text: &str) -> Option<u64> {
    let (number, unit) = split_number(text);
    let unit = unit.trim().to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let power = ["", "k", "m", "g", "t", "p"].iter().position(|prefix| *prefix == unit.trim_end_matches('i'))?;
    scaled(number, 1 << (10 * power))
}

/// Reads a duration such as `1m30s`. Returns milliseconds, rounded up.
pub(crate) fn duration_ms(text: &str) -> Option<u64> {
    const SECOND: u64 = 1_000_000_000;
    const UNITS: [(&str, u64); 8] = [
        ("ns", 1),
        ("us", 1_000),
        ("µs", 1_000),
        ("ms", 1_000_000),
        ("s", SECOND),
        ("m", 60 * SECOND),
        ("h", 3_600 * SECOND),
        ("d", 86_400 * SECOND),
    ];
    let (mut nanos, mut rest) = (0_u64, if text == "0" { "" } else { text });
    while !rest.is_empty() {
        let (number, after) = split_number(rest);
        let (unit, after) = UNITS.iter().find_map(|(name, unit)| Some((*unit, after.strip_prefix(name)?)))?;
        nanos = nanos.checked_add(scaled(number, unit)?)?;
        rest = after;
    }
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
    fn sizes_and_durations_are_parsed_in_all_units() {
        let sizes = ["7", "1k", "2MB", "1.5GiB", "1 g", "", "m", "-1", "1x", "99999999p"].map(bytes);
        assert_eq!(sizes[..5], [7, 1 << 10, 2 << 20, 3 << 29, 1 << 30].map(Some));
        assert_eq!(sizes[5..], [None; 5]);
        let durations = ["0", "1m30s", "1.5h", "10us", "250ms", "30", "s", "-1s"].map(duration_ms);
        assert_eq!(durations[..5], [0, 90_000, 5_400_000, 1, 250].map(Some));
        assert_eq!(durations[5..], [None; 3]);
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
