//! Tests of services that use secrets, registry logins and dangerous options.

use std::assert_matches;

use skep_proto::model::danger::DangerousOption;
use skep_proto::model::{
    Cluster, FileReference, Mode, ObjectContent, ObjectId, ObjectKind, OnChange, ServiceId, ServiceSpec,
};
use skep_proto::pb;

use super::plan_version;
use crate::fixture::objects::{apply, create, state};
use crate::fixture::records::spec;
use skep_manager_state::store::{Change, FileError, Refusal, State, StateBuilder, Store};
use skep_manager_swarm::requests::login::login_change;

const KEY: ObjectId = ObjectId::new(1);

fn with_key() -> State {
    let mut state = state();
    apply(&mut state, vec![create(1, "key", ObjectKind::Secret)]).unwrap();
    state
}

fn using(name: &str, file: FileReference) -> ServiceSpec {
    let mut spec = spec(name, Mode::Replicated { replicas: 1 });
    spec.task.container.secrets = vec![file];
    spec
}

fn new_service(id: u128, spec: ServiceSpec) -> Change {
    Change::CreateService { service: ServiceId::new(id), spec: Box::new(spec) }
}

fn update(state: &mut State, id: u128, edit: impl FnOnce(&mut ServiceSpec)) -> Result<u64, Refusal> {
    let service = state.service(ServiceId::new(id)).unwrap();
    let mut spec = Box::new(service.spec.clone());
    edit(&mut spec);
    apply(state, vec![Change::UpdateService { service: service.id, if_version: service.meta.version, spec }])
}

fn new_version(state: &mut State, data: &str) -> Result<pb::AddObjectVersionReply, Refusal> {
    let (changes, reply) =
        plan_version(state, state.object(ObjectKind::Secret, KEY).unwrap(), data.as_bytes()).unwrap();
    apply(state, changes).map(|_| reply)
}

fn reference(state: &State, id: u128) -> &FileReference {
    &state.service(ServiceId::new(id)).unwrap().spec.task.container.secrets[0]
}

#[test]
fn reference_to_an_unknown_secret_is_refused() {
    let mut state = with_key();
    apply(&mut state, vec![new_service(1, using("web", FileReference::named("KEY")))]).unwrap();
    assert_eq!((reference(&state, 1).id, reference(&state, 1).name.as_str()), (Some(KEY), "key"));
    for file in [
        FileReference::named("other"),
        FileReference { id: Some(ObjectId::new(9)), ..FileReference::named("key") },
        FileReference { id: Some(KEY), ..FileReference::named("other") },
        FileReference { version: Some(2), ..FileReference::named("key") },
    ] {
        let refused = apply(&mut state, vec![new_service(2, using("db", file.clone()))]);
        assert!(matches!(refused, Err(Refusal::File(_))), "{file:?}: {refused:?}");
    }
}

#[test]
fn secret_in_use_cannot_be_removed() {
    let mut state = with_key();
    let remove = [Change::RemoveObject { id: KEY, if_version: state.index() }];
    let services = [(1, "web"), (2, "db")].map(|(id, name)| new_service(id, using(name, FileReference::named("key"))));
    let if_version = apply(&mut state, services.into()).unwrap();
    let refused = apply(&mut state, remove.to_vec()).unwrap_err().to_string();
    assert!(refused.contains("db, web"), "{refused}");
    update(&mut state, 1, |spec| spec.task.container.secrets.clear()).unwrap();
    apply(&mut state, vec![Change::RemoveService { service: ServiceId::new(2), if_version }]).unwrap();
    apply(&mut state, remove.to_vec()).unwrap();
}

#[test]
fn store_knows_which_services_use_a_secret() {
    let mut state = with_key();
    let user = |id, name| new_service(id, using(name, FileReference::named("key")));
    let listed = |state: &State| state.files.iter().map(|(_, service)| service.bits()).collect::<Vec<_>>();
    apply(&mut state, vec![user(1, "web"), new_service(2, spec("db", Mode::Global))]).unwrap();
    apply(&mut state, vec![user(3, "undone"), user(4, "web")]).unwrap_err();
    assert_eq!(listed(&state), [1]);
    update(&mut state, 1, |spec| spec.task.container.secrets.clear()).unwrap();
    assert_eq!(listed(&state), [1], "the previous spec has the secret");
    update(&mut state, 1, |spec| spec.task.force_update += 1).unwrap();
    assert!(state.files.is_empty());
}

#[test]
fn each_service_reacts_to_a_secret_update_as_configured() {
    let mut state = with_key();
    let named = || FileReference::named("key");
    let services = vec![
        new_service(1, using("rolls", FileReference { on_change: OnChange::Roll, ..named() })),
        new_service(2, using("pinned", FileReference { version: Some(1), ..named() })),
        new_service(3, using("reloads", FileReference { on_change: OnChange::Signal("HUP".into()), ..named() })),
        new_service(4, using("follows", named())),
    ];
    apply(&mut state, services).unwrap();
    assert_eq!(reference(&state, 1).version, Some(1));
    let reply = new_version(&mut state, "second").unwrap();
    assert_eq!([reply.rolled, reply.signalled, reply.unchanged], [["rolls"], ["reloads"], ["follows"]]);
    (3..=9).for_each(|number| assert_eq!(new_version(&mut state, "later").unwrap().version, number));
    assert_eq!([1, 2, 3].map(|id| reference(&state, id).version), [Some(9), Some(1), None]);
    let secret = state.object(ObjectKind::Secret, KEY).unwrap();
    assert_eq!(secret.data_of(Some(1)), Some(b"data".as_slice()));
    assert_eq!((secret.data_of(Some(2)), secret.data_of(None)), (None, Some(b"later".as_slice())));
}

#[test]
fn version_that_a_rollback_needs_is_kept() {
    let mut state = with_key();
    let pinned = FileReference { version: Some(1), ..FileReference::named("key") };
    apply(&mut state, vec![new_service(1, using("web", pinned))]).unwrap();
    new_version(&mut state, "second").unwrap();
    update(&mut state, 1, |spec| spec.task.container.secrets[0].version = Some(2)).unwrap();
    (3..=9).for_each(|number| assert_eq!(new_version(&mut state, "later").unwrap().version, number));
    assert_eq!(state.file_users(KEY).len(), 1, "the update has ended");
    let kept: Vec<u32> = state.object(ObjectKind::Secret, KEY).unwrap().versions.older.keys().copied().collect();
    assert_eq!(kept, [1, 2, 6, 7, 8]);
}

#[test]
fn invalid_secret_template_is_refused_on_create_and_update() {
    let mut state = state();
    let mut template = crate::fixture::objects::spec("key", ObjectKind::Secret);
    let ObjectContent::Secret(file) = &mut template.content else { unreachable!() };
    (file.is_template, file.data) = (true, b"{{config \"site\"}}".to_vec().into());
    apply(&mut state, vec![Change::CreateObject { id: KEY, spec: template }]).unwrap();
    let service = || vec![new_service(1, using("web", FileReference::named("key")))];
    assert_matches!(apply(&mut state, service()), Err(Refusal::File(FileError::Template { .. })));
    new_version(&mut state, "{{.Task.Slot}}").unwrap();
    apply(&mut state, service()).unwrap();
    assert_matches!(new_version(&mut state, "{{.Colour}}"), Err(Refusal::File(FileError::Template { .. })));
}

#[test]
fn service_counts_as_signalled_if_its_template_includes_the_changed_secret() {
    let mut state = with_key();
    for (id, name, text) in [(2, "with", "{{secret \"key\"}}"), (3, "without", "{{.Task.Slot}}")] {
        let mut template = crate::fixture::objects::spec(name, ObjectKind::Secret);
        let ObjectContent::Secret(file) = &mut template.content else { unreachable!() };
        (file.is_template, file.data) = (true, text.as_bytes().to_vec().into());
        let mut spec = using(name, FileReference::named("key"));
        let on_change = OnChange::Signal("SIGHUP".to_owned());
        spec.task.container.secrets.push(FileReference { on_change, ..FileReference::named(name) });
        apply(&mut state, vec![Change::CreateObject { id: ObjectId::new(id), spec: template }, new_service(id, spec)])
            .unwrap();
    }
    let reply = new_version(&mut state, "second").unwrap();
    assert_eq!((reply.signalled, reply.unchanged), (vec!["with".to_owned()], vec!["without".to_owned()]));
}

#[test]
fn stored_credentials_are_hidden_from_clients() {
    let mut state = with_key();
    let (id, mut spec) = (ServiceId::new(1), spec("web", Mode::Global));
    spec.task.container.image = "registry.example/web".into();
    let login = pb::RegistryLogin { username: "me".into(), password: "hunter2".into(), ..Default::default() };
    let login = login_change(id, &spec, Some(login)).unwrap().unwrap();
    apply(&mut state, vec![new_service(1, spec), login]).unwrap();
    update(&mut state, 1, |spec| spec.task.container.image = "other.example/web".into()).unwrap();
    new_version(&mut state, "second").unwrap();
    let service = state.service(id).unwrap();
    assert!(service.logins.get("registry.example").is_some() && service.logins.get("other.example").is_none());
    assert!(!format!("{service:?} {:?}", pb::Service::from(&**service)).contains("hunter2"));
    let (store, _proposals) = Store::new();
    store.install(state.clone());
    let mut builder = StateBuilder::default();
    store.snapshot().for_each(|chunk| builder.add(chunk.unwrap()).unwrap());
    let restored = builder.finish(state.index());
    assert_eq!(restored.service(id), state.service(id));
    assert_eq!(restored.object(ObjectKind::Secret, KEY), state.object(ObjectKind::Secret, KEY));
}

#[test]
fn existing_service_may_keep_an_option_that_is_now_forbidden() {
    let mut state = with_key();
    let privileged = |name| {
        let mut spec = using(name, FileReference { on_change: OnChange::Roll, ..FileReference::named("key") });
        spec.task.container.privileges.privileged = true;
        spec
    };
    apply(&mut state, vec![new_service(1, privileged("old"))]).unwrap();
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    cluster.spec.denied = [DangerousOption::Devices].into_iter().collect();
    apply(&mut state, vec![Change::PutCluster(Box::new(cluster))]).unwrap();
    let is_denied = |result| matches!(result, Err(Refusal::Denied { option: DangerousOption::Devices, .. }));
    assert!(is_denied(apply(&mut state, vec![new_service(2, privileged("new"))])));
    assert!(is_denied(update(&mut state, 1, |spec| spec.task.container.image = "other".into())));
    update(&mut state, 1, |spec| spec.mode = Mode::Replicated { replicas: 2 }).unwrap();
    assert_eq!(new_version(&mut state, "second").unwrap().rolled, ["old"]);
    update(&mut state, 1, |spec| spec.task.container.privileges.privileged = false).unwrap();
}

#[test]
fn service_cannot_add_the_host_network_after_host_namespaces_are_forbidden() {
    let mut state = with_key();
    let mut old = spec("old", Mode::Global);
    old.task.container.privileges.host_uts = true;
    apply(&mut state, vec![new_service(1, old)]).unwrap();
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    cluster.spec.denied = [DangerousOption::HostNamespaces].into_iter().collect();
    apply(&mut state, vec![Change::PutCluster(Box::new(cluster))]).unwrap();
    let host = skep_proto::model::NetworkAttachment { network: "host".to_owned(), ..Default::default() };
    let result = update(&mut state, 1, |spec| spec.task.networks = vec![host]);
    assert_matches!(result, Err(Refusal::Denied { .. }));
}
