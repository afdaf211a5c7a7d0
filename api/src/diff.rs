//! Finds the differences between two specs of a service, with the names of `skep service inspect`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;
use skep_common::duration::go_duration;
use skep_proto::pb;

use crate::json::spec::spec_or_null;

/// The lists in a spec that are compared element by element. Any other list counts as a single
/// value.
const SETS: &[&str] = &[
    "Env",
    "Constraints",
    "Preferences",
    "PreferredConstraints",
    "Affinities",
    "Platforms",
    "GenericResources",
    "Ports",
    "Routes",
    "CapabilityAdd",
    "CapabilityDrop",
    "Hosts",
    "Mounts",
    "Secrets",
    "Configs",
    "Groups",
];

/// The endings of the fields that contain nanoseconds.
const DURATIONS: [&str; 7] = ["Delay", "Monitor", "Window", "Interval", "Timeout", "StartPeriod", "GracePeriod"];

/// A field that differs between two specs.
#[derive(Debug)]
pub struct FieldChange {
    /// The key of the field in [`fields`].
    pub path: String,
    /// The value before the change.
    pub old: Option<Value>,
    /// The value after the change.
    pub new: Option<Value>,
}

impl FieldChange {
    /// Returns the path of the field, such as `Mode.Replicated.Replicas`. The key of a list element
    /// is omitted.
    pub fn field(&self) -> String {
        self.path.split(' ').next().unwrap_or_default().trim_start_matches('/').replace('/', ".")
    }

    /// Returns a short name for the field, such as `Image` or `UpdateConfig`.
    pub fn name(&self) -> &str {
        let path = self.path.split(' ').next().unwrap_or_default();
        let is_group =
            |part: &&str| ["", "TaskTemplate", "ContainerSpec", "Mode", "Replicated", "EndpointSpec"].contains(part);
        path.split('/').find(|part| !is_group(part)).unwrap_or("Mode")
    }
}

/// Formats a value and omits its empty parts. Also omits the ids of secrets and configs, because a
/// new object gets its real id only when it is deployed.
pub fn short_text(value: &Value) -> String {
    match value {
        Value::String(text) if !text.contains(char::is_control) => text.clone(),
        Value::Object(fields) => {
            let shown = fields
                .iter()
                .filter(|(key, part)| !part.is_null() && !["SecretID", "ConfigID"].contains(&key.as_str()));
            let parts: Vec<String> = shown.map(|(key, part)| format!("{key}={}", short_text(part))).collect();
            format!("{{{}}}", parts.join(" "))
        }
        Value::Array(items) if items.iter().any(Value::is_object) => {
            items.iter().map(short_text).collect::<Vec<_>>().join(", ")
        }
        other => other.to_string(),
    }
}

/// Returns the fields in which two specs differ.
pub fn changes(old: &pb::ServiceSpec, new: &pb::ServiceSpec) -> Vec<FieldChange> {
    let (old, new) = (fields(old), fields(new));
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let change =
        |path: &String| FieldChange { path: path.clone(), old: old.get(path).cloned(), new: new.get(path).cloned() };
    paths.into_iter().filter(|path| old.get(*path) != new.get(*path)).map(change).collect()
}

/// One value of a field that has changed.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DiffLine {
    /// The path of the field, without the groups that most fields have.
    pub field: String,
    /// Whether the value is the one after the change.
    pub is_new: bool,
    /// The value, for people.
    pub text: String,
}

impl DiffLine {
    /// Splits the text before the values of its variables, which a shared screen or a log must not reveal. A hook has its own variables.
    #[must_use]
    pub fn split_at_value(&self) -> (&str, &str) {
        let mark = if self.field.ends_with("Env") { "=" } else { "Env=" };
        self.text.split_once(mark).unwrap_or((&self.text, ""))
    }
}

/// Returns what a rollback changes, as lines for its user. A variable with another value has one line, without the value.
#[must_use]
pub fn rollback_lines(old: &pb::ServiceSpec, new: &pb::ServiceSpec) -> Vec<String> {
    let all = lines(old, new);
    let shown = |line: &DiffLine| {
        let (name, value) = line.split_at_value();
        let is_counterpart =
            |it: &DiffLine| (&it.field, it.split_at_value().0) == (&line.field, name) && it.is_new != line.is_new;
        let sign = match (line.is_new, !value.is_empty() && all.iter().any(is_counterpart)) {
            (false, true) => return None,
            (true, true) => '~',
            (true, false) => '+',
            (false, false) => '-',
        };
        Some(format!("{sign} {}: {name}", line.field))
    };
    all.iter().filter(|line| line.field != "ForceUpdate").filter_map(shown).collect()
}

/// Returns the lines that show a difference. Each field's old values come before its new values.
pub fn lines(old: &pb::ServiceSpec, new: &pb::ServiceSpec) -> Vec<DiffLine> {
    let mut lines = Vec::new();
    for change in changes(old, new) {
        let path = change.field();
        let field = path.trim_start_matches("TaskTemplate.").trim_start_matches("ContainerSpec.");
        let text = |value: &Value| match value.as_u64() {
            Some(nanos) if DURATIONS.iter().any(|end| field.ends_with(end)) => go_duration(Duration::from_nanos(nanos)),
            _ => short_text(value),
        };
        for (is_new, value) in [(false, &change.old), (true, &change.new)] {
            lines.extend(value.iter().map(|value| DiffLine { field: field.to_owned(), is_new, text: text(value) }));
        }
    }
    lines.sort();
    lines
}

/// Returns a map from the path of each field to its value. Each element of a list in `SETS` is a
/// separate field.
pub fn fields(spec: &pb::ServiceSpec) -> BTreeMap<String, Value> {
    let mut fields = BTreeMap::new();
    collect("", spec_or_null(Some(spec)), &mut fields);
    fields
}

fn collect(path: &str, value: Value, fields: &mut BTreeMap<String, Value>) {
    match value {
        Value::Null => {}
        Value::Object(parts) => {
            parts.into_iter().for_each(|(name, part)| collect(&format!("{path}/{name}"), part, fields))
        }
        Value::Array(items) if SETS.iter().any(|set| path.ends_with(&format!("/{set}"))) => {
            let is_env = path.ends_with("/Env");
            fields.extend(items.into_iter().map(|item| (format!("{path} {}", key(&item, is_env)), item)));
        }
        other => {
            fields.insert(path.to_owned(), other);
        }
    }
}

/// Returns the key of a list element. For an environment variable, the key is its name. For any
/// other element, the key is its whole text.
fn key(item: &Value, is_env: bool) -> String {
    let text = item.as_str().map_or_else(|| item.to_string(), str::to_owned);
    match text.split_once('=') {
        Some((name, _)) if is_env => name.to_owned(),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_show_only_the_changed_values() {
        let spec = |env: [&str; 2], stop_grace_ms| {
            let container =
                pb::ContainerSpec { env: env.map(String::from).into(), stop_grace_ms, ..Default::default() };
            let task = pb::TaskSpec { container: Some(container), ..Default::default() };
            pb::ServiceSpec { task: Some(task), ..Default::default() }
        };
        let found = lines(&spec(["A=1", "B=2"], 1_000), &spec(["B=2", "A=0"], 90_000));
        assert_eq!(
            Vec::from_iter(found.iter().map(|line| (&*line.field, line.is_new, &*line.text))),
            [
                ("Env", false, "A=1"),
                ("Env", true, "A=0"),
                ("StopGracePeriod", false, "1s"),
                ("StopGracePeriod", true, "1m30s")
            ]
        );
    }
}
