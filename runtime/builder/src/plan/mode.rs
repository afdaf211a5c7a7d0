//! The value of `--chmod`: an octal number, or changes such as `u+x,go=rX`.
//!
//! *Source*: chmod(1).

use serde::Serialize;

use crate::dockerfile::{Checked, quoted};

/// A valid value of `--chmod`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ModeChange(String);

impl ModeChange {
    pub(super) fn parse(text: String) -> Checked<Self> {
        match evaluate(&text, 0, false) {
            Some(_) => Ok(Self(text)),
            None => Err(format!("--chmod must be a mode such as 755 or u+x, not {}", quoted(&text))),
        }
    }

    /// Returns the mode, if it is written as a number.
    pub(crate) fn number(&self) -> Option<u32> {
        octal(&self.0)
    }

    /// Returns the twelve permission bits of a copy whose source has the mode `old`.
    #[must_use]
    pub fn apply(&self, old: u32, is_dir: bool) -> u32 {
        evaluate(&self.0, old & 0o7777, is_dir).unwrap_or(old)
    }
}

pub(super) fn octal(text: &str) -> Option<u32> {
    u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777 && !text.starts_with('+'))
}

fn evaluate(text: &str, old: u32, is_dir: bool) -> Option<u32> {
    const OPERATORS: [char; 3] = ['+', '-', '='];
    if let Some(mode) = octal(text) {
        return Some(mode);
    }
    let mut mode = old;
    for clause in text.split(',') {
        let (classes, changes) = clause.split_at(clause.find(OPERATORS)?);
        let mut mask = if classes.is_empty() { 0o7777 } else { 0 };
        for class in classes.chars() {
            mask |= [0o4700, 0o2070, 0o1007, 0o7777]["ugoa".find(class)?];
        }
        for (operator, letters) in changes.matches(OPERATORS).zip(changes.split(OPERATORS).skip(1)) {
            let mut bits = 0;
            for letter in letters.chars() {
                bits |= match letter {
                    'r' => 0o444,
                    'w' => 0o222,
                    'X' if !is_dir && old & 0o111 == 0 => 0,
                    'x' | 'X' => 0o111,
                    's' => 0o6000,
                    't' => 0o1000,
                    class => ((mode >> (3 * "ogu".find(class)?)) & 7) * 0o111,
                };
            }
            mode = match operator {
                "+" => mode | (bits & mask),
                "-" => mode & !(bits & mask),
                _ => (mode & !mask) | (bits & mask),
            };
        }
    }
    Some(mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_change_as_with_chmod() {
        for (text, file, dir) in [
            ("04755", 0o4755, 0o4755),
            ("+x", 0o751, 0o751),
            ("u=rwX,go=rX", 0o644, 0o755),
            ("g=u,u-w+s,+t", 0o5460, 0o5460),
            ("go=", 0o600, 0o600),
        ] {
            let change = ModeChange::parse(text.to_owned()).unwrap();
            assert_eq!((change.apply(0o100_640, false), change.apply(0o640, true)), (file, dir), "{text}");
        }
        assert!(["888", "17777", "u", "z+x", "u+q", "+x,"].iter().all(|it| evaluate(it, 0, false).is_none()));
    }
}
