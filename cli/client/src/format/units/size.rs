//! Parses and formats sizes in bytes. Also parses CPU counts.

use skep_common::{decimal, size};

use crate::format::error::FormatError;

const DECIMAL: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
const BINARY: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

/// Returns a size with at most three digits, for `image ls`: `12.3MB`. The units are powers of
/// 1000.
///
/// Unlike Docker, which prints `1e+03kB` for 999,900 bytes, this function returns `1MB`.
pub fn decimal_size(bytes: u64) -> String {
    sized(bytes, 1000.0, 3, DECIMAL)
}

/// Returns a size with at most four digits, for amounts of memory: `1.5GiB`. The units are powers
/// of 1024.
pub(crate) fn binary_size(bytes: u64) -> String {
    sized(bytes, 1024.0, 4, BINARY)
}

fn sized(bytes: u64, base: f64, digits: usize, units: [&str; 7]) -> String {
    // An `f64` has 15 exact digits. This is enough, because at most four digits are printed.
    let mut amount = bytes as f64;
    let mut text = String::new();
    for unit in units {
        let shown = significant(amount, digits);
        text = format!("{shown}{unit}");
        // Choose the unit after rounding, so that the result is never `1000kB` or `1024KiB`.
        if shown.parse::<f64>().is_ok_and(|shown| shown < base) {
            break;
        }
        amount /= base;
    }
    text
}

/// Rounds a number to the given number of significant digits, and removes trailing zeros after the
/// decimal point.
fn significant(amount: f64, digits: usize) -> String {
    let before = format!("{amount:.0}").len();
    let text = format!("{amount:.*}", digits.saturating_sub(before));
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}

/// Parses a size in bytes: `512m`, `1.5g`, `4GiB`, `100k`, `1024`. Units are powers of 1024 and are
/// case-insensitive.
///
/// # Errors
/// [`FormatError::ReadSize`] if the text is not a size, or if the size does not fit in 63 bits.
pub(crate) fn parse_size(text: &str) -> Result<u64, FormatError> {
    let bytes = size::parse(text).filter(|bytes| i64::try_from(*bytes).is_ok());
    bytes.ok_or_else(|| FormatError::ReadSize { text: text.to_owned() })
}

/// Parses a number of CPUs. The result is in billionths of a CPU: 500,000,000 for `0.5`.
///
/// # Errors
/// [`FormatError::ReadCpus`] if the text is not a decimal number, needs more than nine digits after
/// the point, or does not fit in 63 bits.
pub(crate) fn parse_cpus(text: &str) -> Result<u64, FormatError> {
    let places = text.split_once('.').map_or(0, |(_, fraction)| fraction.trim_end_matches('0').len());
    let nanos = decimal::parse(text, 1_000_000_000).filter(|_| places <= 9).map(i64::cast_unsigned);
    nanos.ok_or_else(|| FormatError::ReadCpus { text: text.to_owned() })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn decimal_sizes_look_the_same_as_in_docker() {
        let cases = [
            (0, "0B"),
            (999, "999B"),
            (1_000, "1kB"),
            (1_500, "1.5kB"),
            (1_986_104, "1.99MB"),
            (12_300_000, "12.3MB"),
            (142_000_000, "142MB"),
            (999_900, "1MB"),
            (1_000_000_000, "1GB"),
            (u64::MAX, "18.4EB"),
        ];
        for (bytes, text) in cases {
            assert_eq!(decimal_size(bytes), text);
        }
    }

    #[test]
    fn binary_sizes_look_the_same_as_in_docker() {
        let cases = [
            (0, "0B"),
            (1_023, "1023B"),
            (1_024, "1KiB"),
            (1_610_612_736, "1.5GiB"),
            (536_870_912, "512MiB"),
            (25_276_502_016, "23.54GiB"),
            (1_048_575, "1MiB"),
            (u64::MAX, "16EiB"),
        ];
        for (bytes, text) in cases {
            assert_eq!(binary_size(bytes), text);
        }
    }

    #[test]
    fn sizes_above_63_bits_are_rejected_like_invalid_ones() {
        assert_eq!(parse_size("8191p"), Ok(8191 << 50));
        for text in ["8192p", "-1", "1x"] {
            assert_eq!(parse_size(text), Err(FormatError::ReadSize { text: text.to_owned() }), "{text}");
        }
    }

    #[test]
    fn fractional_cpu_count_is_parsed_without_rounding() {
        let cases = [
            ("0", 0),
            ("0.5", 500_000_000),
            (".25", 250_000_000),
            ("2", 2_000_000_000),
            ("0.1", 100_000_000),
            ("1.000000001", 1_000_000_001),
            ("1.5000000000000", 1_500_000_000),
        ];
        for (text, nanos) in cases {
            assert_eq!(parse_cpus(text), Ok(nanos), "{text}");
        }
        for text in ["", ".", "-1", "1e2", "0.0000000001", "half", "1/2", "9999999999999"] {
            assert_eq!(parse_cpus(text), Err(FormatError::ReadCpus { text: text.to_owned() }), "{text}");
        }
    }

    proptest! {
        #[test]
        fn size_without_a_unit_is_a_number_of_bytes(bytes in 0..i64::MAX as u64) {
            prop_assert_eq!(parse_size(&bytes.to_string()), Ok(bytes));
        }

        #[test]
        fn printed_binary_size_has_only_a_small_rounding_error(bytes in 0..4_u64 << 50) {
            let read = parse_size(&binary_size(bytes)).unwrap();
            prop_assert!(read.abs_diff(bytes) <= bytes / 999, "{} became {}", bytes, read);
        }

        #[test]
        fn cpu_count_keeps_nine_decimal_places(nanos in 0..1_000_000_000_000_u64) {
            let text = format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000);
            prop_assert_eq!(parse_cpus(&text), Ok(nanos));
        }

        #[test]
        fn parsing_arbitrary_text_as_a_size_does_not_panic(text in ".{0,40}") {
            let _ = (parse_size(&text), parse_cpus(&text));
        }
    }
}
