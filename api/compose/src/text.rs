//! Parses durations, and finds the word that a typo stands for.

use skep_common::duration;

/// Reads a duration such as `1m30s`. Returns milliseconds, rounded up. An empty text is zero.
pub(crate) fn duration_ms(text: &str) -> Option<u64> {
    let nanos = if text.is_empty() { 0 } else { u64::try_from(duration::parse(text)?.as_nanos()).ok()? };
    Some(nanos.div_ceil(1_000_000))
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
}
