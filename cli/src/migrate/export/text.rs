//! Makes text from Docker safe for YAML, for a shell, and for the name of a file.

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

/// Returns the text of a Compose file, in which each string keeps its value for every reader.
pub(super) fn compose_text(document: Mapping) -> String {
    // serde_yaml quotes only the strings that YAML 1.2 would misread. A control character makes it quote
    // the others, too. The random number keeps the removal of this mark away from real text.
    let number = uuid::Uuid::new_v4().simple();
    let marked = protect(document.into(), &format!("\u{1}{number}"), false);
    serde_yaml::to_string(&marked).expect("all keys are strings").replace(&format!("\\x01{number}"), "")
}

fn protect(value: Value, mark: &str, is_key: bool) -> Value {
    match value {
        Value::String(text) if is_ambiguous(&text) => format!("{mark}{text}").into(),
        Value::String(text) if !is_key => text.replace('$', "$$").into(),
        Value::Sequence(items) => items.into_iter().map(|item| protect(item, mark, false)).collect(),
        Value::Mapping(entries) => Value::Mapping(
            entries.into_iter().map(|(key, value)| (protect(key, mark, true), protect(value, mark, false))).collect(),
        ),
        other => other,
    }
}

/// Returns whether YAML 1.1 could read the text as a truth value, a number, a time or a merge key.
fn is_ambiguous(text: &str) -> bool {
    let is_numeric = text.trim_start_matches(['+', '-', '.']).starts_with(|first: char| first.is_ascii_digit())
        && text.chars().all(|letter| letter.is_ascii_hexdigit() || "xXoO_:.+- TtZ".contains(letter));
    is_numeric || ["y", "n", "yes", "no", "on", "off", "=", "<<"].contains(&text.to_ascii_lowercase().as_str())
}

/// Returns a line of a shell script that has exactly these words.
pub(super) fn shell_line<S: AsRef<str>>(words: &[S]) -> String {
    let quoted = |word: &str| {
        let is_plain = !word.is_empty() && word.chars().all(|it| it.is_ascii_alphanumeric() || "_-./=:,".contains(it));
        if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
    };
    words.iter().map(|word| quoted(word.as_ref())).collect::<Vec<_>>().join(" ")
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
