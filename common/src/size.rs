//! Parses sizes in bytes, as Docker and Compose read them.

use crate::decimal;

/// Parses a size such as `512m`, `1.5g`, `4 GiB` or `1024`. The units are case-insensitive powers
/// of 1024. Returns `None` if the text is not a size, or if the size does not fit in 64 bits.
#[must_use]
pub fn parse(text: &str) -> Option<u64> {
    let (number, unit) = decimal::split(text);
    let unit = unit.trim().to_ascii_lowercase();
    let prefix = unit.strip_suffix('b').unwrap_or(&unit).trim_end_matches('i');
    let power = ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == prefix)?;
    decimal::parse(number, 1 << (10 * power))
}

/// Parses the log option `max-size`, such as `10m` or `1.5GiB`. As in Docker, its units are always
/// powers of 1000. The number is read up to its third decimal place, and the rest of it is ignored.
#[must_use]
pub fn parse_log_size(text: &str) -> Option<u64> {
    let (number, unit) = split_log_size(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    let thousandths: u64 = format!("{fraction:0<3}").get(..3)?.parse().ok()?;
    whole.parse::<u64>().ok()?.checked_mul(unit)?.checked_add(thousandths * unit / 1_000)
}

/// Returns whether [`parse_log_size`] reads at least one byte, and ignores nothing but digits. For
/// example, it would read `1.500t` as one byte.
#[must_use]
pub fn is_log_size(text: &str) -> bool {
    decimal::parse::<u64>(&split_log_size(text).0, 1).is_some() && parse_log_size(text).is_some_and(|bytes| bytes > 0)
}

/// Returns the text before the unit, and the bytes of the unit.
fn split_log_size(text: &str) -> (String, u64) {
    let text = text.trim().to_ascii_lowercase();
    let text = text.strip_suffix("ib").or_else(|| text.strip_suffix('b')).unwrap_or(&text);
    let units = [('k', 1_000), ('m', 1_000_000), ('g', 1_000_000_000)];
    let found = units.into_iter().find_map(|(letter, unit)| Some((text.strip_suffix(letter)?, unit)));
    let (number, unit) = found.unwrap_or((text, 1));
    (number.trim().to_owned(), unit)
}

#[cfg(test)]
mod tests {
    use super::*;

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
            ("7", 7),
            ("1k", 1 << 10),
            ("2MB", 2 << 20),
            ("1.5GiB", 3 << 29),
            ("1 g", 1 << 30),
            ("1Gi", 1 << 30),
            ("1  k ", 1 << 10),
            ("1ib", 1),
            ("8192p", 1 << 63),
        ];
        for (text, bytes) in cases {
            assert_eq!(parse(text), Some(bytes), "{text}");
        }
    }

    #[test]
    fn invalid_sizes_are_rejected() {
        for text in
            ["", ".", "k", "m", "-1", "1e3", "1kk", "1bb", "1x", "1.2.3", "16384p", "99999999p", "99999999999999999999"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn log_sizes_have_decimal_units_and_three_decimal_places() {
        for (text, bytes) in
            [("512", 512), (" 2 kb ", 2_000), ("1.5 MiB", 1_500_000), ("1.2345g", 1_234_000_000), ("0.001k", 1)]
        {
            assert_eq!((parse_log_size(text), is_log_size(text)), (Some(bytes), true), "{text}");
        }
        for (text, bytes) in [("0k", 0), ("0.5", 0), ("0.0009g", 0), ("+5", 5), ("1.500t", 1)] {
            assert_eq!((parse_log_size(text), is_log_size(text)), (Some(bytes), false), "{text}");
        }
        for text in ["", "x", "-1", ".5k", "1t", "10Mi", "1e3", "99999999999g"] {
            assert_eq!((parse_log_size(text), is_log_size(text)), (None, false), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn parsing_arbitrary_text_as_a_size_does_not_panic(text in "[0-9.]{0,45}.{0,4}") {
            let _ = (parse(&text), parse_log_size(&text), is_log_size(&text));
        }
    }
}
