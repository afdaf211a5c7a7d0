//! Finds the differences between two specs. Also detects conflicts between two simultaneous changes
//! of one service. This file does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use skep_proto::model::ServiceSpec;

use crate::json::spec::service_spec;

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

/// Detects a conflict between two edits of the spec `before`. If the edited specs `mine` and
/// `theirs` changed a field to different values, returns the name of that field.
pub(super) fn conflicting_field(before: &ServiceSpec, mine: &ServiceSpec, theirs: &ServiceSpec) -> Option<String> {
    let [before, mine, theirs] = [before, mine, theirs].map(fields);
    let all: BTreeSet<&String> = before.keys().chain(mine.keys()).chain(theirs.keys()).collect();
    let is_contested = |path: &&String| {
        let [old, own, other] = [&before, &mine, &theirs].map(|fields| fields.get(*path));
        own != old && other != old && own != other
    };
    all.into_iter().find(is_contested).map(|path| path.rsplit('/').next().unwrap_or_default().to_owned())
}

/// Returns the first field whose new value was overwritten by a later update. Checks only the
/// fields that this command changed (from `before` to `mine`). Ignores the `ForceUpdate` counter,
/// because a later `--force` that overwrites the counter also replaces the tasks.
pub(crate) fn overwritten_field(before: &ServiceSpec, mine: &ServiceSpec, current: &ServiceSpec) -> Option<String> {
    let current = fields(current);
    let is_lost =
        |change: &FieldChange| current.get(&change.path) != change.new.as_ref() && change.name() != "ForceUpdate";
    changes(before, mine).into_iter().find(is_lost).map(|change| change.name().to_owned())
}

/// A field that differs between two specs.
#[derive(Debug)]
pub(crate) struct FieldChange {
    path: String,
    pub(crate) old: Option<Value>,
    pub(crate) new: Option<Value>,
}

impl FieldChange {
    /// Returns the path of the field, such as `Mode.Replicated.Replicas`. The key of a list element
    /// is omitted.
    pub(crate) fn field(&self) -> String {
        self.path.split(' ').next().unwrap_or_default().trim_start_matches('/').replace('/', ".")
    }

    /// Returns a short name for the field, such as `Image` or `UpdateConfig`.
    pub(super) fn name(&self) -> &str {
        let path = self.path.split(' ').next().unwrap_or_default();
        let is_group =
            |part: &&str| ["", "TaskTemplate", "ContainerSpec", "Mode", "Replicated", "EndpointSpec"].contains(part);
        path.split('/').find(|part| !is_group(part)).unwrap_or("Mode")
    }
}

/// Formats a value and omits its empty parts. Also omits the ids of secrets and configs, because a
/// new object gets its real id only when it is deployed.
pub(crate) fn short_text(value: &Value) -> String {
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
pub(crate) fn changes(old: &ServiceSpec, new: &ServiceSpec) -> Vec<FieldChange> {
    let (old, new) = (fields(old), fields(new));
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let change =
        |path: &String| FieldChange { path: path.clone(), old: old.get(path).cloned(), new: new.get(path).cloned() };
    paths.into_iter().filter(|path| old.get(*path) != new.get(*path)).map(change).collect()
}

/// Returns a map from the path of each field to its value. Each element of a list in [`SETS`] is a
/// separate field.
fn fields(spec: &ServiceSpec) -> BTreeMap<String, Value> {
    let mut fields = BTreeMap::new();
    collect("", service_spec(spec), &mut fields);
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
    use skep_proto::model::{MinAvailable, Mode, ServiceName, TaskSpec, UpdateConfig};

    use super::*;

    fn spec(change: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
        let mut spec = ServiceSpec {
            name: ServiceName::new("web").unwrap(),
            labels: BTreeMap::new(),
            task: TaskSpec::default().into(),
            mode: Mode::Replicated { replicas: 1 },
            job: skep_proto::model::JobSettings::default(),
            ports: Vec::new(),
            endpoint_mode: Default::default(),
            update: UpdateConfig::default(),
            rollback: UpdateConfig::default(),
            autoscale: None,
            routes: Vec::new(),
            min_available: MinAvailable::default(),
        };
        spec.task.container.env = vec!["A=1".into()];
        change(&mut spec);
        spec
    }

    fn env(text: &str) -> ServiceSpec {
        spec(|spec| spec.task.container.env.push(text.into()))
    }

    #[test]
    fn updates_of_different_fields_do_not_cause_a_conflict() {
        let (before, scaled) = (spec(|_| {}), spec(|spec| spec.mode = Mode::Replicated { replicas: 2 }));
        assert_eq!(conflicting_field(&before, &env("V1=1"), &env("V2=1")), None);
        assert_eq!(conflicting_field(&before, &env("V1=1"), &scaled), None);
        assert_eq!(conflicting_field(&before, &scaled, &scaled), None, "both changes are the same");
    }

    #[test]
    fn conflict_check_finds_an_overwritten_field() {
        let (before, mine) = (spec(|_| {}), env("V=1"));
        let with_more = spec(|spec| spec.task.container.env.extend(["V=1".into(), "W=1".into()]));
        assert_eq!(overwritten_field(&before, &mine, &with_more), None);
        assert_eq!(overwritten_field(&before, &mine, &env("V=2")).as_deref(), Some("Env"));
        assert_eq!(overwritten_field(&before, &mine, &before).as_deref(), Some("Env"));
        let forced = |count| spec(|spec| spec.task.force_update = count);
        assert_eq!(overwritten_field(&before, &forced(1), &forced(2)), None);
    }

    #[test]
    fn different_values_for_the_same_field_cause_a_conflict() {
        let before = spec(|_| {});
        let image = |name: &str| spec(|spec| spec.task.container.image = name.into());
        assert_eq!(conflicting_field(&before, &image("a"), &image("b")).as_deref(), Some("Image"));
        assert_eq!(conflicting_field(&before, &env("V=1"), &env("V=2")).as_deref(), Some("Env V"));
        let (one, other) = (env("KEY=YWJj=="), env("KEY=ZGVm=="));
        assert_eq!(conflicting_field(&before, &one, &other).as_deref(), Some("Env KEY"));
        let replicas = |replicas| spec(|spec| spec.mode = Mode::Replicated { replicas });
        assert_eq!(conflicting_field(&before, &replicas(2), &replicas(3)).as_deref(), Some("Replicas"));
    }
}
