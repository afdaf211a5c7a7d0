//! Prints and compares values like Go. Also decides which values are true in a condition.

use std::cmp::Ordering;

use serde_json::{Number, Value};

/// Returns the text that a template prints for a value: `map[a:1]`, `[a b]`, and `<no value>` for
/// null.
pub(crate) fn display(value: &Value) -> String {
    match value {
        Value::Null => "<no value>".to_owned(),
        _ => verbose(value),
    }
}

/// Formats a value for `%v`, or inside a list or object. In these cases, Go prints null as `<nil>`.
pub(super) fn verbose(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::Bool(flag) => flag.to_string(),
        Value::Number(number) => number_text(number),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(verbose).collect::<Vec<_>>().join(" ")),
        Value::Object(fields) => {
            let pairs: Vec<_> = fields.iter().map(|(key, value)| format!("{key}:{}", verbose(value))).collect();
            format!("map[{}]", pairs.join(" "))
        }
    }
}

/// Like Go, prints a float with as few digits as possible. Uses scientific notation if the number
/// is below 0.0001 or at least one million.
fn number_text(number: &Number) -> String {
    let float = number.as_f64().unwrap_or_default();
    let plain = !number.is_f64() || float == 0.0 || (1e-4..1e6).contains(&float.abs());
    match (number.is_f64(), plain) {
        (false, _) => number.to_string(),
        (true, true) => float.to_string(),
        (true, false) => exponent_text(float),
    }
}

/// Like Go, writes the exponent with a sign and at least two digits.
fn exponent_text(float: f64) -> String {
    let text = format!("{float:e}");
    match text.split_once('e') {
        Some((digits, exponent)) => {
            let sign = if exponent.starts_with('-') { '-' } else { '+' };
            format!("{digits}e{sign}{:0>2}", exponent.trim_start_matches('-'))
        }
        None => text,
    }
}

/// Returns whether `{{if}}` treats the value as true. Only null, false, zero and empty values are
/// false.
pub(super) fn truth(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

/// Returns the kind of a value for error messages.
pub(super) fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "an empty value",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a text",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

/// Returns whether two values are equal. Both values must be of the same kind, unless one of them
/// is null.
///
/// # Errors
/// If the kinds differ.
pub(super) fn equal(left: &Value, right: &Value) -> Result<bool, String> {
    match (left, right) {
        (Value::Null, _) | (_, Value::Null) => Ok(left == right),
        (Value::Number(_), Value::Number(_)) | (Value::String(_), Value::String(_)) => {
            Ok(order(left, right)? == Ordering::Equal)
        }
        _ if std::mem::discriminant(left) == std::mem::discriminant(right) => Ok(left == right),
        _ => Err(incomparable(left, right)),
    }
}

/// Compares two numbers or two strings.
///
/// # Errors
/// Unless both values are numbers or both are strings.
pub(super) fn order(left: &Value, right: &Value) -> Result<Ordering, String> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => Ok(left.cmp(right)),
        (Value::Number(left), Value::Number(right)) => Ok(order_numbers(left, right)),
        _ => Err(incomparable(left, right)),
    }
}

/// Compares two numbers. Does not convert integers to floats, because large byte or nanosecond
/// counts would lose precision.
fn order_numbers(left: &Number, right: &Number) -> Ordering {
    let whole = |number: &Number| number.as_i64().map(i128::from).or_else(|| number.as_u64().map(i128::from));
    match (whole(left), whole(right)) {
        (Some(left), Some(right)) => left.cmp(&right),
        _ => left.as_f64().partial_cmp(&right.as_f64()).unwrap_or(Ordering::Equal),
    }
}

fn incomparable(left: &Value, right: &Value) -> String {
    format!("can't compare {} with {}", kind(left), kind(right))
}
