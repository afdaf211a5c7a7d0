//! Parses and formats sizes in bytes. Also parses CPU counts.

use crate::format::error::FormatError;

const DECIMAL: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
const BINARY: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

/// Returns a size with at most three digits, for `image ls`: `12.3MB`. The units are powers of
/// 1000.
///
/// Unlike Docker, which prints `1e+03kB` for 999,900 bytes, this function returns `1MB`.
pub(crate) fn decimal_size(bytes: u64) -> String {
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
    read_size(text).ok_or_else(|| FormatError::ReadSize { text: text.to_owned() })
}

fn read_size(text: &str) -> Option<u64> {
    let length = text.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(length);
    let (whole, fraction) = split_decimal(number)?;
    let unit = unit.strip_prefix(' ').unwrap_or(unit).to_ascii_lowercase();
    let letter = unit.strip_suffix("ib").or_else(|| unit.strip_suffix('b')).unwrap_or(&unit);
    let power = match letter {
        "" if unit != "ib" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        "p" => 50,
        _ => return None,
    };
    scale(whole, fraction, 1 << power)
}

/// Parses a number of CPUs. The result is in billionths of a CPU: 500,000,000 for `0.5`.
///
/// # Errors
/// [`FormatError::ReadCpus`] if the text is not a decimal number, needs more than nine digits after
/// the point, or does not fit in 63 bits.
pub(crate) fn parse_cpus(text: &str) -> Result<u64, FormatError> {
    let read = || {
        let (whole, fraction) = split_decimal(text)?;
        let fraction = fraction.trim_end_matches('0');
        if fraction.len() > 9 { None } else { scale(whole, fraction, 1_000_000_000) }
    };
    read().ok_or_else(|| FormatError::ReadCpus { text: text.to_owned() })
}

/// Splits `1.5`, `.5` or `2` into the digits before and after the point. Returns `None` if the text
/// is not a decimal number.
pub(super) fn split_decimal(text: &str) -> Option<(&str, &str)> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let some = !whole.is_empty() || !fraction.is_empty();
    (some && digits(whole) && digits(fraction)).then_some((whole, fraction))
}

/// Returns `whole.fraction` times `unit`, rounded down, or `None` if it does not fit in 63 bits.
pub(super) fn scale(whole: &str, fraction: &str, unit: u64) -> Option<u64> {
    // Use only the first 18 digits of the fraction, so that the product fits in 128 bits. Further
    // digits change the result by at most one byte or nanosecond.
    let fraction = &fraction[..fraction.len().min(18)];
    let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    let part: u64 = if fraction.is_empty() { 0 } else { fraction.parse().ok()? };
    let power = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    let total = u128::from(whole) * u128::from(unit) + u128::from(part) * u128::from(unit) / power;
    i64::try_from(total).ok().and_then(|total| u64::try_from(total).ok())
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
    fn sizes_are_accepted_with_all_units() {
        let cases = [
            ("0", 0),
            ("1024", 1_024),
            ("32b", 32),
            ("100k", 102_400),
            ("100KB", 102_400),
            ("512m", 536_870_912),
            ("1.5g", 1_610_612_736),
            ("4GiB", 4_294_967_296),
            ("4 gib", 4_294_967_296),
            (".5k", 512),
            ("1.k", 1_024),
            ("1t", 1 << 40),
            ("2P", 2 << 50),
            ("0.1", 0),
        ];
        for (text, bytes) in cases {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn invalid_sizes_are_rejected() {
        for text in
            ["", ".", "k", "-1", "1e3", "1kk", "1ib", "1bb", "1x", "1  k", "1.2.3", "8192p", "99999999999999999999"]
        {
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
