//! Takes fields out of Docker's JSON, and finds the fields that remain.

use std::time::Duration;

use serde_json::Value;
use serde_yaml::Mapping;
use skep_common::duration::go_duration;

use super::text::{set, yaml};

/// How a field is written in a Compose file.
#[derive(Clone, Copy, Debug)]
pub(super) enum Form {
    Same,
    Nanoseconds,
    Bytes,
    NanoCpus,
    Octal,
}

/// A JSON pointer, the path of its Compose key, its form, and the default of the key.
pub(super) type Rule = (&'static str, &'static str, Form, &'static str);

/// Removes a field, and returns it.
pub(super) fn take(from: &mut Value, pointer: &str) -> Value {
    from.pointer_mut(pointer).map(Value::take).unwrap_or_default()
}

pub(super) fn take_text(from: &mut Value, pointer: &str) -> String {
    take(from, pointer).as_str().unwrap_or_default().to_owned()
}

pub(super) fn take_texts(from: &mut Value, pointer: &str) -> Vec<String> {
    serde_json::from_value(take(from, pointer)).unwrap_or_default()
}

/// Returns the items of a list. They stay in the list, so that their remaining fields are reported.
pub(super) fn each<'a>(from: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    from.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Moves fields to their Compose keys, except those that have their default.
pub(super) fn transfer(from: &mut Value, rules: &[Rule], to: &mut Mapping) {
    for (pointer, path, form, default) in rules {
        let value = take(from, pointer);
        let value = value.as_u64().and_then(|number| formatted(number, *form)).map_or(value, Value::from);
        if value.as_str().map_or_else(|| value.to_string(), str::to_owned) != *default {
            set(to, path, yaml(&value));
        }
    }
}

fn formatted(number: u64, form: Form) -> Option<String> {
    let units = [(30, 'G'), (20, 'M'), (10, 'K')];
    match form {
        Form::Same => None,
        Form::Nanoseconds => Some(go_duration(Duration::from_nanos(number))),
        Form::Bytes => units
            .iter()
            .find(|(bits, _)| number != 0 && number.trailing_zeros() >= *bits)
            .map(|(bits, unit)| format!("{}{unit}", number >> bits)),
        Form::NanoCpus => Some((number as f64 / 1e9).to_string()),
        Form::Octal => Some(format!("0{number:o}")),
    }
}

/// Returns the path and the value of each field that is neither empty nor `false`.
pub(super) fn remaining(value: &Value, path: &str) -> Vec<String> {
    match value {
        Value::Null | Value::Bool(false) => Vec::new(),
        Value::String(text) if text.is_empty() => Vec::new(),
        Value::Object(fields) => fields.iter().flat_map(|(key, it)| remaining(it, &format!("{path}.{key}"))).collect(),
        Value::Array(items) => {
            items.iter().enumerate().flat_map(|(index, it)| remaining(it, &format!("{path}[{index}]"))).collect()
        }
        other => vec![format!("{path}={other}")],
    }
}
