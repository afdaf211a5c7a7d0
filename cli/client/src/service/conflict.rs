//! Detects conflicts between two simultaneous changes of one service. This file does no I/O.

use std::collections::BTreeSet;

use skep_api::diff::{FieldChange, changes, fields};
use skep_proto::model::ServiceSpec;

/// Detects a conflict between two edits of the spec `before`. If the edited specs `mine` and
/// `theirs` changed a field to different values, returns the name of that field.
pub(super) fn conflicting_field(before: &ServiceSpec, mine: &ServiceSpec, theirs: &ServiceSpec) -> Option<String> {
    let [before, mine, theirs] = [before, mine, theirs].map(|spec| fields(&spec.into()));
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
    let current = fields(&current.into());
    let is_lost =
        |change: &FieldChange| current.get(&change.path) != change.new.as_ref() && change.name() != "ForceUpdate";
    changes(&before.into(), &mine.into()).into_iter().find(is_lost).map(|change| change.name().to_owned())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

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
