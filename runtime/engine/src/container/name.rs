//! Checks the names of containers, and generates names for containers without one.

/// Maximum length of a container name in bytes. This matches the limit for file names.
const BYTES_MAX: usize = 255;

/// Number of attempts to generate an unused name without a numeric suffix. Later attempts add such
/// a suffix.
const PLAIN_TRIES: u32 = 3;

const ADJECTIVES: [&str; 64] = [
    "agile", "amber", "ample", "apt", "blithe", "bold", "brave", "brisk", "calm", "candid", "cheery", "clever",
    "cosmic", "crisp", "curious", "dapper", "deft", "eager", "earnest", "fair", "fearless", "fleet", "frank", "gentle",
    "glad", "golden", "hardy", "honest", "humble", "jolly", "keen", "kind", "lively", "loyal", "lucid", "mellow",
    "merry", "mighty", "modest", "neat", "nimble", "noble", "patient", "placid", "polite", "prompt", "proud", "quick",
    "quiet", "ready", "robust", "serene", "sharp", "silent", "smooth", "steady", "subtle", "sunny", "swift", "tidy",
    "tranquil", "upbeat", "vivid", "warm",
];

/// Surnames of scientists and engineers.
const SURNAMES: [&str; 64] = [
    "abel", "ampere", "avogadro", "babbage", "banach", "bohr", "boole", "borg", "brahe", "cantor", "cauchy", "cerf",
    "curie", "darwin", "dijkstra", "dirac", "einstein", "erdos", "euclid", "euler", "faraday", "fermat", "fermi",
    "feynman", "fourier", "franklin", "galilei", "galois", "gauss", "germain", "hamilton", "hawking", "hilbert",
    "hooke", "hopper", "huygens", "kepler", "knuth", "lagrange", "lamarr", "laplace", "leibniz", "liskov", "lovelace",
    "maxwell", "meitner", "mendel", "minsky", "moser", "newton", "noether", "pascal", "pasteur", "planck", "poincare",
    "riemann", "ritchie", "shannon", "tesla", "thompson", "turing", "volta", "wiles", "wu",
];

/// Returns the name without a leading slash, or `None` if the name is invalid.
pub(super) fn valid(text: &str) -> Option<&str> {
    let name = text.strip_prefix('/').unwrap_or(text);
    let first = name.bytes().next()?;
    let is_valid = (2..=BYTES_MAX).contains(&name.len())
        && first.is_ascii_alphanumeric()
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    is_valid.then_some(name)
}

/// Returns a random name such as `eager_turing`. `random` selects the words. `tries` is the number
/// of name collisions so far. After [`PLAIN_TRIES`] collisions, a number is appended to make the
/// name unique.
pub fn generated(random: u64, tries: u32) -> String {
    let [first, second, third, fourth, ..] = random.to_ne_bytes();
    let word = |words: &[&'static str; 64], byte: u8| words[usize::from(byte % 64)];
    let plain = format!("{}_{}", word(&ADJECTIVES, first), word(&SURNAMES, second));
    if tries < PLAIN_TRIES { plain } else { format!("{plain}{}", u16::from_ne_bytes([third, fourth])) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn container_names_are_validated_as_in_docker() {
        let long = "a".repeat(BYTES_MAX);
        for name in ["ab", "/web", "web.1.x_y-z", "0a", &long] {
            assert_eq!(valid(name), Some(name.trim_start_matches('/')));
        }
        for name in ["", "/", "a", "_x", ".x", "-x", "a b", "a/b", "//ab", "é1", "ab\n", &format!("{long}a")] {
            assert_eq!(valid(name), None, "{name:?}");
        }
    }

    #[test]
    fn words_for_generated_names_are_unique() {
        for words in [ADJECTIVES, SURNAMES] {
            assert_eq!(BTreeSet::from(words).len(), words.len());
        }
    }

    proptest! {
        #[test]
        fn generated_names_are_valid(random: u64, tries in 0u32..10) {
            let name = generated(random, tries);
            prop_assert_eq!(valid(&name), Some(name.as_str()));
        }
    }
}
