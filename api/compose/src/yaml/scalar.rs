//! Finds the type that Docker gives to a scalar without quotes.

use std::fmt;

/// The keys of the mappings whose names the user chooses, and whose values are always texts.
pub(crate) const TEXT_MAPS: [&str; 6] = ["environment", "labels", "annotations", "sysctls", "options", "driver_opts"];

/// A scalar that is not a text. It is displayed as Docker converts it to a text.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum TypedScalar {
    Boolean(bool),
    Integer(i128),
    Float(f64),
}

impl TypedScalar {
    /// Returns the value of a scalar without quotes, or `None` if it is a text.
    pub(crate) fn of(text: &str) -> Option<Self> {
        match text {
            "true" | "True" | "TRUE" => return Some(Self::Boolean(true)),
            "false" | "False" | "FALSE" => return Some(Self::Boolean(false)),
            _ if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) => return None,
            _ => {}
        }
        let digits = if text.starts_with('.') { text.to_owned() } else { text.replace('_', "") };
        let float = || digits.parse().ok().filter(|number: &f64| number.is_finite()).map(Self::Float);
        integer(&digits.to_ascii_lowercase()).map(Self::Integer).or_else(float)
    }

    /// Reads the value of a key that must be a boolean. Such a key also takes the words of YAML 1.1.
    pub(crate) fn boolean(text: &str) -> Option<bool> {
        match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Some(true),
            "false" | "no" | "n" | "off" => Some(false),
            _ => None,
        }
    }

    /// Returns a number in decimal digits, without an exponent.
    pub(crate) fn decimal(self) -> String {
        if let Self::Float(number) = self { number.to_string() } else { self.to_string() }
    }
}

fn integer(text: &str) -> Option<i128> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ => (if unsigned.starts_with('0') { 8 } else { 10 }, unsigned),
    };
    let amount = i128::from(u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?);
    Some(if text.starts_with('-') { -amount } else { amount }).filter(|number| *number >= i64::MIN.into())
}

impl fmt::Display for TypedScalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Boolean(value) => write!(f, "{value}"),
            Self::Integer(number) => write!(f, "{number}"),
            Self::Float(number) => {
                let scientific = format!("{number:e}");
                let parts =
                    scientific.split_once('e').and_then(|(digits, power)| Some((digits, power.parse::<i32>().ok()?)));
                match parts {
                    Some((digits, power)) if !(-4..6).contains(&power) => write!(f, "{digits}e{power:+03}"),
                    _ => write!(f, "{number}"),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The right values are those of `docker compose config` 2.40.
    #[test]
    fn scalars_become_the_same_texts_as_in_docker() {
        let pairs = "True=true 0022=18 089=89 0o17=15 0X1f=31 -0x1F=-31 0b11=3 1_000=1000 +1=1 -0=0 1.10=1.1 3.0=3 1.=1 \
                     .5=0.5 1e3=1000 1_0.5=10.5 -0.0=-0 0.00001=1e-05 1234567.5=1.2345675e+06 100000000.0=1e+08 \
                     12345678901234567890=12345678901234567890 12345678901234567890123=1.2345678901234568e+22";
        for (text, wanted) in pairs.split(' ').filter_map(|pair| pair.split_once('=')) {
            assert_eq!(TypedScalar::of(text).unwrap().to_string(), wanted, "{text}");
        }
        for text in ["yes", "22:22", "_1", "1e999", "1.2.3", "-inf", "++1", "0x", "tRUE", ""] {
            assert_eq!(TypedScalar::of(text), None, "{text}");
        }
    }
}
