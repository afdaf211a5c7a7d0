//! The JSON formats and the filters for volumes.

use skep_engine::volume::ANONYMOUS;

use crate::request::Filters;

/// The filters of `GET /volumes`.
pub(crate) const VOLUME_FILTERS: [&str; 4] = ["dangling", "driver", "label", "name"];

/// Returns whether a volume matches the filters. `dangling` is the parsed `dangling` filter. A
/// volume is dangling if no container uses it.
pub(crate) fn wants_volume(filters: &Filters, dangling: Option<bool>, volume: &skep_engine::volume::Volume) -> bool {
    dangling.is_none_or(|dangling| dangling == volume.users.is_empty())
        && filters.allows("driver", &volume.driver)
        && filters.allows_pattern("name", &volume.name)
        && filters.allows_labels(&volume.labels)
}

/// Returns whether `docker volume prune` removes a volume. A volume that a container uses is never
/// removed. A named volume is removed only if `all` is set.
pub(crate) fn is_prunable(filters: &Filters, all: bool, volume: &skep_engine::volume::Volume) -> bool {
    volume.users.is_empty() && (all || volume.labels.contains_key(ANONYMOUS)) && filters.allows_labels(&volume.labels)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use skep_wire::bodies::Volume;

    use super::*;

    fn volume(name: &str, label: &str, users: &[&str]) -> skep_engine::volume::Volume {
        skep_engine::volume::Volume {
            mark: None,
            name: name.to_owned(),
            driver: "local".to_owned(),
            options: BTreeMap::new(),
            labels: if label.is_empty() { BTreeMap::new() } else { [(label.to_owned(), String::new())].into() },
            path: format!("/data/volumes/{name}/_data").into(),
            created_s: 1_798_029_878,
            users: users.iter().map(|user| (*user).to_owned()).collect(),
        }
    }

    #[test]
    fn missing_labels_and_options_of_a_volume_are_null() {
        let text = |volume: Volume| serde_json::to_string(&volume).unwrap();
        assert_eq!(
            text(volume("v1", "", &[]).into()),
            r#"{"CreatedAt":"2026-12-23T12:44:38Z","Driver":"local","Labels":null,"Mountpoint":"/data/volumes/v1/_data","Name":"v1","Options":null,"Scope":"local"}"#
        );
        let used = Volume::from(volume("v1", "a", &[])).with_usage(1, 5);
        assert!(text(used).ends_with(r#""Scope":"local","UsageData":{"RefCount":1,"Size":5}}"#));
    }

    #[test]
    fn prune_removes_named_volumes_only_if_requested() {
        let filters = Filters::parse(r#"{"label!":["keep"]}"#).unwrap();
        let (named, anonymous) = (volume("v1", "", &[]), volume("12ab", ANONYMOUS, &[]));
        assert!(is_prunable(&filters, true, &named) && !is_prunable(&filters, false, &named));
        assert!(is_prunable(&filters, false, &anonymous));
        assert!(!is_prunable(&filters, true, &volume("v2", "keep", &[])));
        assert!(!is_prunable(&filters, true, &volume("v2", "", &["c1"])), "a container refers to it");
    }

    #[test]
    fn volumes_can_be_filtered() {
        let wants =
            |text: &str, dangling| wants_volume(&Filters::parse(text).unwrap(), dangling, &volume("web", "a", &[]));
        assert!(wants("", None) && wants(r#"{"name":["we"],"label":["a"]}"#, Some(true)));
        assert!(!wants("", Some(false)) && !wants(r#"{"driver":["nfs"]}"#, None) && !wants(r#"{"name":["x"]}"#, None));
    }
}
