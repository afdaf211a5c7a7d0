//! The functions that a template can call: Go's functions, and those that Docker adds. `and` and
//! `or` are implemented in the evaluator.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt::Display;

use serde_json::Value;
use skep_common::terminal::escape_line;

use super::printf;
use super::value::{display, equal, kind, order, truth};

/// Names of all functions in alphabetical order. They are listed in the error message for an
/// unknown function.
pub(super) const NAMES: [&str; 23] = [
    "and", "eq", "ge", "gt", "index", "join", "json", "le", "len", "lower", "lt", "ne", "not", "or", "pad", "print",
    "printf", "println", "slice", "split", "title", "truncate", "upper",
];

/// Maximum value of a width or length argument, in characters. No terminal is this wide, so a
/// larger number is probably a typo. The template then fails instead of allocating a lot of memory.
const MAX_WIDTH: usize = 10_000;

type CallArguments<'a, 'v> = &'a [Cow<'v, Value>];
type CallResult = Result<Value, String>;

/// Calls one of the functions in [`NAMES`].
///
/// # Errors
/// If the number or type of the arguments is wrong, if an index is out of range, or if a width
/// is too large.
pub(super) fn call(name: &'static str, arguments: CallArguments<'_, '_>) -> CallResult {
    let call = FunctionCall { name, arguments };
    match name {
        "eq" | "ne" | "lt" | "le" | "gt" | "ge" => call.compare(),
        "not" => Ok(Value::Bool(!truth(call.only()?))),
        "len" => call.length(),
        "index" => call.index(),
        "slice" => call.slice(),
        "json" => Ok(Value::String(escape_line(&call.only()?.to_string()))),
        "lower" => Ok(Value::String(call.text(0, 1)?.to_lowercase())),
        "upper" => Ok(Value::String(call.text(0, 1)?.to_uppercase())),
        "title" => Ok(Value::String(title(call.text(0, 1)?))),
        "split" => call.split(),
        "join" => call.join(),
        "pad" => call.pad(),
        "truncate" => call.truncate(),
        "print" => Ok(Value::String(printf::print(arguments))),
        "println" => Ok(Value::String(printf::println(arguments))),
        _ => call.printf(),
    }
}

/// Reads a width argument and checks that it is at most [`MAX_WIDTH`].
///
/// # Errors
/// If the width exceeds the limit, or if the text is not a number.
pub(super) fn check_width(text: &str) -> Result<usize, String> {
    match text.parse::<usize>() {
        Ok(width) if width <= MAX_WIDTH => Ok(width),
        _ => Err(format!("{text} is more than the maximum width of {MAX_WIDTH} characters")),
    }
}

struct FunctionCall<'a, 'v> {
    name: &'static str,
    arguments: CallArguments<'a, 'v>,
}

impl FunctionCall<'_, '_> {
    fn count(&self, wanted: &'static str) -> String {
        format!("{} takes {wanted} arguments, not {}", self.name, self.arguments.len())
    }

    fn wrong(&self, wanted: &'static str, got: &Value) -> String {
        format!("{} takes {wanted}, not {}", self.name, kind(got))
    }

    fn only(&self) -> Result<&Value, String> {
        match self.arguments {
            [only] => Ok(only),
            _ => Err(self.count("1")),
        }
    }

    /// Returns the string argument at `position`. Fails if the number of arguments differs from the
    /// expected count, which is given in `of`.
    fn text(&self, position: usize, of: usize) -> Result<&str, String> {
        let wanted = ["0", "1", "2", "3"];
        match self.arguments.get(position) {
            Some(value) if self.arguments.len() == of => value.as_str().ok_or_else(|| self.wrong("a text", value)),
            _ => Err(self.count(wanted.get(of).copied().unwrap_or("fewer"))),
        }
    }

    fn number(&self, position: usize, of: usize) -> Result<usize, String> {
        match self.arguments.get(position) {
            Some(value) if self.arguments.len() == of => match value.as_i64() {
                Some(number) => check_width(&number.max(0).to_string()),
                None => Err(self.wrong("a whole number", value)),
            },
            _ => Err(self.count(if of == 2 { "2" } else { "3" })),
        }
    }

    fn compare(&self) -> CallResult {
        let (first, others) = self.arguments.split_first().ok_or_else(|| self.count("2"))?;
        let second = others.first().ok_or_else(|| self.count("2"))?;
        if self.name != "eq" && others.len() > 1 {
            return Err(self.count("2"));
        }
        let holds = match self.name {
            "eq" => return equals_any(first, others),
            "ne" => !equal(first, second)?,
            "lt" => order(first, second)? == Ordering::Less,
            "le" => order(first, second)? != Ordering::Greater,
            "gt" => order(first, second)? == Ordering::Greater,
            _ => order(first, second)? != Ordering::Less,
        };
        Ok(Value::Bool(holds))
    }

    fn length(&self) -> CallResult {
        match self.only()? {
            Value::String(text) => Ok(Value::from(text.len())),
            Value::Array(items) => Ok(Value::from(items.len())),
            Value::Object(fields) => Ok(Value::from(fields.len())),
            Value::Null => Ok(Value::from(0)),
            other => Err(self.wrong("a text, a list or an object", other)),
        }
    }

    fn index(&self) -> CallResult {
        let (first, keys) = self.arguments.split_first().ok_or_else(|| self.count("at least 1"))?;
        let mut value: &Value = first;
        // Return an empty string if the key or the map is missing, as Docker does. Go returns the
        // zero value of the map's element type, and in Docker's maps this type is a string.
        let absent = Value::String(String::new());
        for key in keys {
            value = match (value, &**key) {
                (Value::Object(fields), Value::String(name)) => fields.get(name).unwrap_or(&absent),
                (Value::Null, Value::String(_)) => &absent,
                (Value::Array(items), Value::Number(_)) => element(items, key)?,
                (Value::Array(_), other) => return Err(self.wrong("a number for a list", other)),
                (Value::Object(_), other) => return Err(self.wrong("a text for an object", other)),
                (other, _) => return Err(self.wrong("a list or an object", other)),
            };
        }
        Ok(value.clone())
    }

    fn slice(&self) -> CallResult {
        let (first, bounds) = self.arguments.split_first().ok_or_else(|| self.count("1 to 3"))?;
        if bounds.len() > 2 {
            return Err(self.count("1 to 3"));
        }
        match &**first {
            Value::String(text) => {
                let (from, to) = self.bounds(bounds, text.len())?;
                Ok(Value::String(String::from_utf8_lossy(&text.as_bytes()[from..to]).into_owned()))
            }
            Value::Array(items) => {
                let (from, to) = self.bounds(bounds, items.len())?;
                Ok(Value::Array(items[from..to].to_vec()))
            }
            other => Err(self.wrong("a text or a list", other)),
        }
    }

    /// Returns the start index and the end index for the function `slice`. They satisfy start <=
    /// end <= length.
    fn bounds(&self, bounds: CallArguments<'_, '_>, length: usize) -> Result<(usize, usize), String> {
        let bound = |position: usize, default: usize| match bounds.get(position) {
            None => Ok(default),
            Some(value) if value.is_number() => within(value, length),
            Some(value) => Err(self.wrong("whole numbers as bounds", value)),
        };
        let (from, to) = (bound(0, 0)?, bound(1, length)?);
        if from > to {
            return Err(out_of_range(format!("{from}:{to}"), length));
        }
        Ok((from, to))
    }

    fn split(&self) -> CallResult {
        let (text, separator) = (self.text(0, 2)?, self.text(1, 2)?);
        if separator.is_empty() {
            return Ok(text.chars().map(|letter| letter.to_string()).collect());
        }
        Ok(text.split(separator).collect())
    }

    fn join(&self) -> CallResult {
        let separator = self.text(1, 2)?;
        match &*self.arguments[0] {
            Value::Array(items) => Ok(items.iter().map(display).collect::<Vec<_>>().join(separator).into()),
            Value::Null => Ok(String::new().into()),
            other => Err(self.wrong("a list", other)),
        }
    }

    fn pad(&self) -> CallResult {
        let (text, before, after) = (self.text(0, 3)?, self.number(1, 3)?, self.number(2, 3)?);
        if text.is_empty() {
            return Ok(String::new().into());
        }
        Ok(format!("{}{text}{}", " ".repeat(before), " ".repeat(after)).into())
    }

    fn truncate(&self) -> CallResult {
        let (text, length) = (self.text(0, 2)?, self.number(1, 2)?);
        Ok(text.chars().take(length).collect::<String>().into())
    }

    fn printf(&self) -> CallResult {
        match self.arguments.split_first() {
            Some((pattern, rest)) => match &**pattern {
                Value::String(pattern) => Ok(printf::printf(pattern, rest)?.into()),
                other => Err(self.wrong("a text first", other)),
            },
            None => Err(self.count("at least 1")),
        }
    }
}

fn equals_any(first: &Value, others: CallArguments<'_, '_>) -> CallResult {
    for other in others {
        if equal(first, other)? {
            return Ok(Value::Bool(true));
        }
    }
    Ok(Value::Bool(false))
}

fn element<'a>(items: &'a [Value], key: &Value) -> Result<&'a Value, String> {
    let found = key.as_u64().and_then(|index| usize::try_from(index).ok()).and_then(|index| items.get(index));
    found.ok_or_else(|| out_of_range(key, items.len()))
}

/// Converts an argument of `slice` to an index. The index must not be greater than `length`.
fn within(value: &Value, length: usize) -> Result<usize, String> {
    let bound = value.as_u64().and_then(|index| usize::try_from(index).ok()).filter(|index| *index <= length);
    bound.ok_or_else(|| out_of_range(value, length))
}

fn out_of_range(index: impl Display, length: usize) -> String {
    format!("index {index} is out of range for {length} elements")
}

/// Capitalizes each word. As in Go, only letters, digits and `_` are part of a word. So `it's`
/// becomes `It'S`.
fn title(text: &str) -> String {
    let mut inside = false;
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        if inside {
            out.push(letter)
        } else {
            out.extend(letter.to_uppercase())
        }
        inside = letter.is_alphanumeric() || letter == '_';
    }
    out
}
