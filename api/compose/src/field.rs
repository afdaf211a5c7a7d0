//! Reads typed values from the YAML tree. Each error contains the key and its line number.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use skep_common::{decimal, size};

use super::text;
use crate::remark::{ComposeError, Place, Result};
use crate::yaml::{Map, TypedScalar, Value, YamlNode};

/// The value of a key. The value counts as "not set" if it is missing, null or an empty string.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Field<'a> {
    pub(crate) key: &'a str,
    pub(crate) place: &'a Place,
    value: &'a Value,
}

/// A YAML mapping with a fixed set of keys. This type remembers which keys were read.
#[derive(Debug)]
pub(crate) struct Fields<'a> {
    pub(crate) own: Field<'a>,
    map: Option<&'a Map>,
    known: RefCell<Vec<&'static str>>,
}

/// Returns whether a key belongs to another program.
pub(crate) fn is_foreign_extension(key: &str) -> bool {
    key.starts_with("x-") && !key.eq_ignore_ascii_case("x-skep")
}

impl<'a> Fields<'a> {
    pub(crate) fn get(&self, key: &'static str) -> Field<'a> {
        #[cfg(test)]
        crate::tests::secrets::note_key(self.map, key);
        self.known.borrow_mut().push(key);
        let missing = Field { key, place: self.own.place, value: &Value::Null };
        self.map.and_then(|map| map.get(key)).map_or(missing, |node| Field::new(key, node))
    }

    /// Returns an error for the first key that was never read, and is therefore unknown. Extension
    /// keys (`x-*`) other than `x-skep` are ignored, because they belong to other programs.
    pub(crate) fn finish(&self) -> Result<()> {
        let known = self.known.borrow();
        let is_unknown = |key: &str| !known.contains(&key) && !is_foreign_extension(key);
        let unknown = self.map.into_iter().flatten().filter(|(key, _)| is_unknown(key));
        let Some((key, node)) = unknown.min_by_key(|(_, node)| &node.place) else { return Ok(()) };
        let advice = match text::similar(&key.to_ascii_lowercase(), &known).or_else(|| text::similar(key, &known)) {
            Some(meant) => format!("write {meant:?}"),
            None if key.eq_ignore_ascii_case("x-skep") => "move it directly below the name of a service".to_owned(),
            None if self.own.key == "x-skep" && ["confine", "reach"].contains(&key.as_str()) => {
                "move it to an \"x-skep\" at the top of the file".to_owned()
            }
            None if known.len() <= 12 => format!("the keys are {}", known.join(", ")),
            None => "check its indentation, or begin your own keys with \"x-\"".to_owned(),
        };
        let error = node.place.error(format!("{:?} has no key {key:?}; {advice}", self.own.key));
        Err(ComposeError { is_unknown_key: true, ..error })
    }
}

impl<'a> Field<'a> {
    pub(crate) fn new(key: &'a str, node: &'a YamlNode) -> Self {
        Self { key, place: &node.place, value: &node.value }
    }

    /// Returns an error whose message is the key followed by `problem`.
    pub(crate) fn error(self, problem: impl Display) -> ComposeError {
        self.place.error(format!("{:?} {problem}", self.key))
    }

    /// Returns the error for a value that does not have the expected form.
    pub(crate) fn expected(self, form: &str) -> ComposeError {
        let found = match self.value {
            Value::Null => "empty".to_owned(),
            Value::Text { text, .. } => format!("{text:?}"),
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a mapping".to_owned(),
        };
        self.error(format!("must be {form}, not {found}"))
    }

    pub(crate) fn is_set(self) -> bool {
        match self.value {
            Value::Null => false,
            Value::Text { text, .. } => !text.is_empty(),
            Value::List(_) | Value::Map(_) => true,
        }
    }

    pub(crate) fn is_text(self) -> bool {
        matches!(self.value, Value::Text { .. })
    }

    pub(crate) fn is_null(self) -> bool {
        matches!(self.value, Value::Null)
    }

    /// Returns this field if it is set, and otherwise `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        if self.is_set() { self } else { other }
    }

    pub(crate) fn fields(self) -> Result<Fields<'a>> {
        let map = match self.value {
            Value::Map(map) => Some(map),
            _ if !self.is_set() => None,
            _ => return Err(self.expected("a mapping with one \"key: value\" in each line")),
        };
        Ok(Fields { own: self, map, known: RefCell::default() })
    }

    /// Returns the entries of a mapping with user-defined keys.
    pub(crate) fn entries(self) -> Result<Vec<(&'a str, Self)>> {
        let map = self.fields()?.map.into_iter().flatten();
        Ok(map.map(|(key, node)| (key.as_str(), Self::new(key, node))).collect())
    }

    pub(crate) fn items(self) -> Result<Vec<Self>> {
        match self.value {
            Value::List(items) => Ok(items.iter().map(|item| Self::new(self.key, item)).collect()),
            _ if !self.is_set() => Ok(Vec::new()),
            _ => Err(self.expected("a list with \"- \" before each item")),
        }
    }

    pub(crate) fn text(self) -> Result<String> {
        Ok(self.parsed("a text", |text| Some(text.to_owned()))?.unwrap_or_default())
    }

    pub(crate) fn required_text(self) -> Result<String> {
        if self.is_set() { self.text() } else { Err(self.error("is missing or empty; give it a value")) }
    }

    pub(crate) fn texts(self) -> Result<Vec<String>> {
        self.items()?.into_iter().map(Self::text).collect()
    }

    pub(crate) fn text_or_texts(self) -> Result<Vec<String>> {
        if self.is_text() { Ok(vec![self.text()?]) } else { self.texts() }
    }

    /// Returns the words of a command. A single string is split into words as in a shell.
    pub(crate) fn words(self) -> Result<Vec<String>> {
        if self.is_text() {
            return Ok(self
                .parsed("a command whose quotes are closed", skep_common::shell::words)?
                .unwrap_or_default());
        }
        self.texts()
    }

    /// Returns pairs of name and value. The file can contain a mapping or a list of `NAME=value`.
    pub(crate) fn pairs(self) -> Result<BTreeMap<String, String>> {
        if let Value::List(_) = self.value {
            let pair = |text: &String| {
                let (name, value) = text.split_once('=').unwrap_or((text, ""));
                (name.to_owned(), value.to_owned())
            };
            return Ok(self.texts()?.iter().map(pair).collect());
        }
        self.entries()?.into_iter().map(|(key, value)| Ok((key.to_owned(), value.text()?))).collect()
    }

    /// Converts the value with `parse`. Returns `None` if the key is not set.
    pub(crate) fn parsed<T>(self, form: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>> {
        match self.value {
            _ if !self.is_set() => Ok(None),
            Value::Text { text, .. } => parse(text).map(Some).ok_or_else(|| self.expected(form)),
            _ => Err(self.expected(form)),
        }
    }

    /// Parses the value as a type of the cluster model. A parse error becomes the error message.
    pub(crate) fn model<T: FromStr<Err: Display>>(self) -> Result<T> {
        self.required_text()?.parse().map_err(|error| self.place.error(format!("failed to {error}")))
    }

    pub(crate) fn choice<T: Copy>(self, choices: &[(&str, T)]) -> Result<Option<T>> {
        let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
        let find =
            |text: &str| choices.iter().find(|(word, _)| word.eq_ignore_ascii_case(text)).map(|(_, value)| *value);
        let form = match words.split_last() {
            Some((last, others)) if !others.is_empty() => format!("{} or {last}", others.join(", ")),
            _ => words.concat(),
        };
        self.parsed(&form, find)
    }

    pub(crate) fn optional_flag(self) -> Result<Option<bool>> {
        self.parsed("true or false", TypedScalar::boolean)
    }

    pub(crate) fn flag(self) -> Result<bool> {
        Ok(self.optional_flag()?.unwrap_or(false))
    }

    /// Same as [`Field::parsed`], but `parse` gets decimal digits for a number such as `0x10` or `1_000`.
    fn numeric<T>(self, form: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>> {
        let is_plain = matches!(self.value, Value::Text { is_plain: true, .. });
        self.parsed(form, |text| match TypedScalar::of(text).filter(|_| is_plain) {
            Some(number) => parse(&number.decimal()),
            None => parse(text),
        })
    }

    pub(crate) fn number<T: FromStr>(self) -> Result<Option<T>> {
        self.numeric("a whole number in the usual range", |text| text.parse().ok())
    }

    pub(crate) fn duration_ms(self) -> Result<Option<u64>> {
        self.parsed("a duration such as 30s or 1m30s", text::duration_ms)
    }

    pub(crate) fn bytes(self) -> Result<Option<u64>> {
        self.numeric("a size such as 512m or 2g", size::parse)
    }

    pub(crate) fn nano_cpus(self) -> Result<Option<u64>> {
        self.numeric("a number of CPUs such as 0.5", |text| decimal::parse(text, 1_000_000_000))
    }

    /// Returns file permissions. As in Docker, a number without quotes and without a leading zero
    /// is decimal. All other forms are octal.
    pub(crate) fn mode(self) -> Result<Option<u32>> {
        let is_plain = matches!(self.value, Value::Text { is_plain: true, .. });
        self.parsed("permissions such as 0440", |text| {
            let radix = if is_plain && !text.starts_with('0') { 10 } else { 8 };
            u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), radix).ok().filter(|mode| *mode <= 0o7777)
        })
    }
}
