//! Builds YAML values, and makes text from Docker safe for a shell and for the name of a file.

use std::collections::BTreeSet;

use serde_yaml::{Mapping, Value};

/// Sets the key at a path such as `deploy.mode`. Skips `false` and empty values.
pub(super) fn set(map: &mut Mapping, path: &str, value: impl Into<Value>) {
    let value = value.into();
    let is_empty = match &value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Sequence(items) => items.is_empty(),
        Value::Mapping(entries) => entries.is_empty(),
        _ => false,
    };
    match path.split_once('.') {
        _ if is_empty => {}
        None => drop(map.insert(path.into(), value)),
        Some((key, rest)) => {
            let inner = map.entry(key.into()).or_insert_with(|| Mapping::new().into());
            set(inner.as_mapping_mut().expect("each key before a dot is a mapping"), rest, value);
        }
    }
}

/// Converts JSON or labels to YAML.
pub(super) fn yaml(value: &impl serde::Serialize) -> Value {
    serde_yaml::to_value(value).expect("YAML can express all values of JSON")
}

/// Returns a line of a shell script that has exactly these words.
pub(super) fn shell_line<S: AsRef<str>>(words: &[S]) -> String {
    words.iter().map(|word| skep_common::terminal::quote(word.as_ref())).collect::<Vec<_>>().join(" ")
}

/// Gives out different names that are safe as keys and as names of files.
#[derive(Debug, Default)]
pub(super) struct SafeNames(BTreeSet<String>);

impl SafeNames {
    /// Returns `wanted` if it is safe and free, and otherwise a similar name.
    pub(super) fn take(&mut self, wanted: &str) -> String {
        let is_safe = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
        let parts: Vec<&str> = wanted.split(|letter| !is_safe(letter)).filter(|part| !part.is_empty()).collect();
        let joined: String = parts.concat().trim_matches(['.', '-', '_']).chars().take(200).collect();
        let stem = if joined.is_empty() { "unnamed" } else { &joined };
        let mut names = (1..).map(|number| if number == 1 { stem.to_owned() } else { format!("{stem}-{number}") });
        names.find(|name| self.0.insert(name.to_ascii_lowercase())).expect("the numbers do not end")
    }
}
