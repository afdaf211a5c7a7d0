//! Shows the difference between two specs of a service.

use std::collections::BTreeSet;
use std::time::Duration;

use maud::{Markup, html};
use serde_json::Value;
use skep_common::duration::go_duration;
use skep_proto::pb;

use crate::html::shorten;

/// Maximum number of lines of one difference. Further lines are only counted.
const LINES_MAX: usize = 40;

/// The endings of the fields that contain nanoseconds.
const DURATIONS: [&str; 7] = ["Delay", "Monitor", "Window", "Interval", "Timeout", "StartPeriod", "GracePeriod"];

/// Converts a spec to the JSON of `skep service inspect`, whose names users know. The crate with this
/// conversion also contains the engine, so the dashboard does not depend on it.
pub type SpecFormat = fn(Option<&pb::ServiceSpec>) -> Value;

pub(crate) fn between(format: SpecFormat, old: &pb::SpecRecord, new: &pb::SpecRecord) -> Markup {
    let [old, new] = [old, new].map(|record| {
        let mut fields = BTreeSet::new();
        collect("", &format(record.spec.as_ref()), &mut fields);
        fields
    });
    let mut lines: Vec<_> =
        old.symmetric_difference(&new).map(|field| (&field.0, new.contains(field), &field.1)).collect();
    lines.sort();
    html! {
        code.diff { @for (path, is_new, value) in lines.iter().take(LINES_MAX) {
            @let line = shorten(&format!("{path}: {value}"));
            @if *is_new { ins.good { "+ " (line) } } @else { del.bad { "− " (line) } }
        } }
        @if lines.is_empty() { p.muted { "No visible field differs." } }
        @if lines.len() > LINES_MAX { p.muted { code { "skep service diff" } " shows " (lines.len() - LINES_MAX) " more lines." } }
    }
}

fn collect(path: &str, value: &Value, fields: &mut BTreeSet<(String, String)>) {
    let field = |value: &Value| {
        let name =
            path.trim_start_matches(".TaskTemplate").trim_start_matches(".ContainerSpec").trim_start_matches('.');
        let text = match value.as_u64().filter(|_| DURATIONS.iter().any(|end| path.ends_with(end))) {
            Some(nanos) => go_duration(Duration::from_nanos(nanos)),
            None => plain(value),
        };
        (name.to_owned(), text)
    };
    match value {
        Value::Null => {}
        Value::Object(parts) => parts.iter().for_each(|(name, part)| collect(&format!("{path}.{name}"), part, fields)),
        Value::Array(mounts) if path.ends_with(".Mounts") => {
            for mut mount in mounts.iter().filter_map(Value::as_object).cloned() {
                let target = plain(&mount.remove("Target").unwrap_or_default());
                collect(&format!("{path}[{target}]"), &mount.into(), fields);
            }
        }
        // Other lists, such as commands, are one value, because their order matters.
        Value::Array(items) if path.ends_with(".Env") || items.iter().all(Value::is_object) => {
            fields.extend(items.iter().map(field))
        }
        _ => fields.extend([field(value)]),
    }
}

/// Returns a value as one line, without the fields that are not set.
fn plain(value: &Value) -> String {
    let Value::Object(parts) = value else { return value.as_str().map_or_else(|| value.to_string(), str::to_owned) };
    let set = parts.iter().filter(|(_, part)| !part.is_null()).map(|(name, part)| format!("{name}={}", plain(part)));
    format!("({})", Vec::from_iter(set).join(", "))
}
