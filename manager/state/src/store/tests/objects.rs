//! Tests of configs and secrets, and of the feature level that they need.

use std::assert_matches;
use std::collections::BTreeMap;

use crate::fixture::objects::{apply, create, spec, state};
use skep_proto::model::{ObjectId, ObjectKind};

use super::super::{Change, Refusal, StateBuilder, Store};

#[test]
fn two_objects_of_the_same_kind_cannot_have_the_same_name() {
    let mut state = state();
    apply(&mut state, vec![create(1, "Site", ObjectKind::Config)]).unwrap();
    let refused = apply(&mut state, vec![create(2, "site", ObjectKind::Config)]).unwrap_err();
    assert_eq!(refused, Refusal::ObjectExists { kind: ObjectKind::Config, name: "site".to_owned() });
    apply(&mut state, vec![create(3, "site", ObjectKind::Secret)]).unwrap();
    let refused = apply(&mut state, vec![create(1, "other", ObjectKind::Secret)]).unwrap_err();
    assert!(matches!(refused, Refusal::Exists(_)), "ids are unique among all kinds: {refused}");
    let version = state.object_by_name(ObjectKind::Config, "SITE").unwrap().meta.version;
    apply(&mut state, vec![Change::RemoveObject { id: ObjectId::new(1), if_version: version }]).unwrap();
    assert!(state.object_by_name(ObjectKind::Config, "site").is_none());
    apply(&mut state, vec![create(2, "site", ObjectKind::Config)]).unwrap();
}

#[test]
fn label_update_with_a_stale_version_is_refused() {
    let mut state = state();
    let created = apply(&mut state, vec![create(1, "a", ObjectKind::Secret)]).unwrap();
    let labels = BTreeMap::from([("k".to_owned(), "v".to_owned())]);
    let set = |if_version| Change::SetObjectLabels { id: ObjectId::new(1), if_version, labels: labels.clone() };
    let updated = apply(&mut state, vec![set(created)]).unwrap();
    assert_matches!(apply(&mut state, vec![set(created)]), Err(Refusal::Stale { .. }));
    let object = state.object(ObjectKind::Secret, ObjectId::new(1)).unwrap();
    assert_eq!((object.meta.version, &object.spec.labels), (updated, &labels));
    assert_eq!(object.spec.content, spec("a", ObjectKind::Secret).content);
}

#[test]
fn refused_transaction_does_not_create_objects() {
    let mut state = state();
    apply(&mut state, vec![create(1, "a", ObjectKind::Config)]).unwrap();
    let removal = Change::RemoveObject { id: ObjectId::new(1), if_version: state.index() };
    let duplicate = [create(2, "b", ObjectKind::Config), create(3, "b", ObjectKind::Config)];
    apply(&mut state, [vec![removal], duplicate.to_vec()].concat()).unwrap_err();
    let names: Vec<_> = state.objects(ObjectKind::Config).map(|object| object.spec.name.as_str()).collect();
    assert_eq!(names, ["a"]);
    assert!(state.object_by_name(ObjectKind::Config, "b").is_none());
    assert_eq!(state.objects.bytes(), self::state().objects.bytes() + spec("a", ObjectKind::Config).bytes());
}

#[test]
fn snapshot_contains_all_configs_and_secrets() {
    let mut state = state();
    for (id, kind) in (1..).zip(ObjectKind::ALL) {
        apply(&mut state, vec![create(id, "a", kind)]).unwrap();
    }
    let expected: Vec<_> = state.objects.iter().cloned().collect();
    let (store, _) = Store::new();
    store.install(state);
    let mut builder = StateBuilder::default();
    store.snapshot().for_each(|chunk| builder.add(chunk.unwrap()).unwrap());
    let copy = builder.finish(9);
    assert_eq!(copy.objects.iter().cloned().collect::<Vec<_>>(), expected);
    assert!(copy.object_by_name(ObjectKind::Secret, "A").is_some());
}
