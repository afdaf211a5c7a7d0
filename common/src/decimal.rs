//! Parses and formats decimal numbers exactly, without floats. For example, `0.1` CPU is exactly
//! 100,000,000 billionths of a CPU.

/// Parses a number such as `1.5`, `.5` or `2`, multiplies it by `unit`, and rounds down. Returns
/// `None` if the text is not such a number, or if the result does not fit in `T`.
#[must_use]
pub fn parse<T: TryFrom<u128>>(text: &str, unit: u64) -> Option<T> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if matches!(text, "" | ".") || !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let unit = u128::from(unit);
    let whole: u128 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    // The carry of this long multiplication stays below `unit`, so no fraction can overflow.
    let part = fraction.bytes().rev().fold(0, |carry, digit| (u128::from(digit - b'0') * unit + carry) / 10);
    whole.checked_mul(unit)?.checked_add(part)?.try_into().ok()
}

/// Formats `amount` with its last `places` digits after the point, and without trailing zeros:
/// `1.5` for 1500 and 3 places.
#[must_use]
pub fn format(amount: u64, places: usize) -> String {
    let digits = format!("{amount:0width$}", width = places + 1);
    let (whole, fraction) = digits.split_at(digits.len() - places);
    format!("{whole}.{fraction}").trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Splits a text into the digits and points at its start, and the rest.
pub(crate) fn split(text: &str) -> (&str, &str) {
    text.split_at(text.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_digit_of_a_fraction_counts() {
        assert_eq!(parse(&format!("0.{}4", "3".repeat(50)), 3), Some(1_u64));
        assert_eq!(parse(&format!("0.{}3", "3".repeat(50)), 3), Some(0_u64));
    }

    #[test]
    fn only_zeros_after_the_point_are_removed() {
        assert_eq!([0, 1, 1_500, 10_000].map(|amount| format(amount, 3)), ["0", "0.001", "1.5", "10"]);
    }
}
