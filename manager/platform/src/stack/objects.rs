//! Finds or creates the networks, secrets and configs of a stack.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::object::OBJECT_NAME_LEN_MAX;
use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::model::{Object, ObjectError, ObjectId, ObjectKind, ObjectSpec, OnChange, ServiceSpec};
use skep_proto::pb::object_spec::Content;
use skep_proto::pb::{self, StackAction};

use super::draft::{StackDraft, Stage, belongs_to, services_of};
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::requests::owner::OWNER_LABEL;
use skep_manager_swarm::requests::{ApiError, network};

/// Label that stores the name that an object has in the Compose file. When a secret's content
/// changes, the secret gets a new name in the cluster, but this label stays the same.
pub(super) const NAME_LABEL: &str = "skep.stack.name";

/// The kinds of objects that a stack can have.
pub(super) const KINDS: [ObjectKind; 3] = [ObjectKind::Network, ObjectKind::Secret, ObjectKind::Config];

/// Maps each stack object's kind and requested name to its id and its actual name in the cluster.
pub(super) type ObjectNames = BTreeMap<(ObjectKind, String), (ObjectId, String)>;

/// Returns the objects that a stored spec refers to.
pub(super) fn used_by(spec: &ServiceSpec) -> impl Iterator<Item = (ObjectKind, ObjectId)> {
    let networks = spec.task.networks.iter().filter_map(|attachment| attachment.network.parse::<ObjectId>().ok());
    let files = spec.task.container.files().filter_map(|(kind, file)| Some((kind, file.id?)));
    networks.map(|id| (ObjectKind::Network, id)).chain(files)
}

pub(super) fn labels_change(object: &Object, labels: BTreeMap<String, String>) -> Change {
    Change::SetObjectLabels { id: object.id, if_version: object.meta.version, labels }
}

impl StackDraft<'_> {
    pub(super) fn put_objects(&mut self, objects: &[pb::ObjectSpec]) -> ObjectNames {
        let mut names = ObjectNames::new();
        for object in objects {
            let mut spec = match ObjectSpec::try_from(object.clone()) {
                Ok(spec) => spec,
                Err(error) => {
                    self.refuse(&object.name, &error);
                    continue;
                }
            };
            spec.labels.insert(NAMESPACE_LABEL.to_owned(), self.name.to_owned());
            let key = (spec.content.kind(), spec.name.clone());
            let found = match spec.check() {
                Ok(()) if key.0 == ObjectKind::Network => self.put_network(spec),
                Ok(()) => self.put_file(spec),
                Err(error) => {
                    self.problem(&spec.name, error.to_string(), matches!(error, ObjectError::Empty { .. }));
                    (ObjectId::new(self.seed.draw()), spec.name)
                }
            };
            names.insert(key, found);
        }
        names
    }

    fn put_network(&mut self, spec: ObjectSpec) -> (ObjectId, String) {
        let Some(existing) = self.state.object_by_name(ObjectKind::Network, &spec.name) else {
            return self.create(spec);
        };
        let name = &spec.name;
        if !belongs_to(&existing.spec.labels, self.name) {
            let advice = "it exists and does not belong to this stack; declare it with \"external: true\"";
            self.problem(name, format!("create network {name}: {advice}"), false);
        } else if !is_same_network(&existing.spec, &spec) {
            let is_used = self.live.values().flat_map(|live| used_by(&live.spec)).any(|(_, id)| id == existing.id);
            let remove = if is_used { "remove the stack first" } else { "remove it with `skep network rm`" };
            let advice = format!("the settings of a network cannot change; give it a new name, or {remove}");
            self.problem(name, format!("update network {name}: {advice}"), false);
        }
        self.keep(existing, spec.labels)
    }

    /// Finds an object of the stack that has the same content as `spec`. If there is none, creates
    /// an object with an unused name.
    fn put_file(&mut self, mut spec: ObjectSpec) -> (ObjectId, String) {
        let (state, stack, kind, wanted) = (self.state, self.name, spec.content.kind(), spec.name.clone());
        let is_own = |object: &Object| belongs_to(&object.spec.labels, stack);
        let has_name = |object: &Object| *object.spec.labels.get(NAME_LABEL).unwrap_or(&object.spec.name) == wanted;
        let has_content = |object: &Object| object.spec.content == spec.content && self.delivers_newest(object);
        let same = state.objects(kind).find(|object| is_own(object) && has_name(object) && has_content(object));
        if let Some(existing) = same {
            return self.keep(existing, spec.labels);
        }
        if state.object_by_name(kind, &wanted).is_some_and(|existing| !is_own(existing)) {
            let advice = "it exists and does not belong to this stack; declare it with \"external: true\"";
            self.problem(&wanted, format!("create {kind} {wanted}: {advice}"), false);
        }
        // Always increase the version number in the object name, so that newer content has a higher
        // number.
        let own = state.objects(kind).filter(|object| is_own(object) && has_name(object));
        let number = |object: &Object| {
            let suffix = object.spec.name.rsplit_once(".v").filter(|_| object.spec.name != wanted);
            suffix.and_then(|(_, number)| number.parse::<u32>().ok()).unwrap_or(1)
        };
        let taken = state.object_by_name(kind, &wanted).filter(|existing| is_own(existing));
        if let Some(newest) = own.map(|object| number(object)).max().or(taken.map(|_| 1)) {
            let mut names = (u64::from(newest) + 1..).map(|number| numbered_name(&wanted, number));
            spec.name = names.find(|name| self.is_unused_name(kind, name)).unwrap_or_default();
        }
        if let Err(error) = spec.check() {
            self.refuse(&wanted, &error);
        }
        spec.labels.insert(NAME_LABEL.to_owned(), wanted.clone());
        let (id, name) = self.create(spec);
        let users = taken.filter(|old| has_name(old)).into_iter().flat_map(|old| state.file_users(old.id));
        if let Some((user, file)) = users.into_iter().find(|(user, _)| !belongs_to(&user.spec.labels, stack)) {
            let (user, old) = (&user.spec.name, &file.name);
            self.notice(format!("service {user} is not in this stack, and keeps the old content of {kind} {old}; the new content is in {name}"));
        }
        (id, name)
    }

    fn is_unused_name(&self, kind: ObjectKind, name: &str) -> bool {
        self.state.object_by_name(kind, name).is_none() && !self.has_step(kind.word(), name)
    }

    /// Returns whether the running tasks of the stack have the newest version of a secret or config.
    /// After `secret update`, a service without a reaction to changes still has an older version.
    fn delivers_newest(&self, object: &Object) -> bool {
        let files = self.live.values().flat_map(|service| service.spec.task.container.files());
        let mut own = files.map(|(_, file)| file).filter(|file| file.id == Some(object.id));
        object.versions.newest() == 1 || own.all(|file| file.on_change != OnChange::Nothing)
    }

    fn create(&mut self, mut spec: ObjectSpec) -> (ObjectId, String) {
        let (id, name) = (ObjectId::new(self.seed.draw()), spec.name.clone());
        spec.labels.entry(NAME_LABEL.to_owned()).or_insert_with(|| name.clone());
        self.step(spec.content.kind().word(), &name, StackAction::Create);
        let has_subnets = spec.content.network().is_some_and(|network| !network.subnets.is_empty());
        self.add(
            if has_subnets { Stage::FixedSubnets } else { Stage::Objects },
            Change::CreateObject { id, spec: Box::new(spec) },
        );
        (id, name)
    }

    fn keep(&mut self, existing: &Object, mut labels: BTreeMap<String, String>) -> (ObjectId, String) {
        labels.extend(existing.spec.labels.get(NAME_LABEL).map(|name| (NAME_LABEL.to_owned(), name.clone())));
        let is_same = labels == existing.spec.labels;
        self.step(
            existing.kind().word(),
            &existing.spec.name,
            if is_same { StackAction::Keep } else { StackAction::Update },
        );
        if !is_same {
            self.add(Stage::Objects, labels_change(existing, labels));
        }
        (existing.id, existing.spec.name.clone())
    }

    /// Replaces the object names in a spec with object ids. Also checks the networks and ports.
    pub(super) fn resolve_objects(&mut self, spec: &mut ServiceSpec, names: &ObjectNames) -> Result<(), ApiError> {
        let service = spec.name.to_string();
        for (kind, file) in spec.task.container.files_mut() {
            let (id, name) = self.resolve(kind, &file.name, (&service, names));
            (file.id, file.name) = (Some(id), name);
            // Fill in the file version as the store does. Otherwise the spec would always differ
            // from the stored one.
            if file.on_change == OnChange::Roll {
                file.version.get_or_insert(self.state.object(kind, id).map_or(1, |object| object.versions.newest()));
            }
        }
        for name in spec.routes.iter_mut().flat_map(|route| route.secrets_mut()) {
            *name = self.resolve(ObjectKind::Secret, name, (&service, names)).1;
        }
        network::resolve_with(self.state, spec, |name| Ok(self.resolve(ObjectKind::Network, name, (&service, names)).0))
    }

    fn resolve(&mut self, kind: ObjectKind, name: &str, (service, names): (&str, &ObjectNames)) -> (ObjectId, String) {
        if let Some(own) = names.get(&(kind, name.to_owned())) {
            return own.clone();
        }
        let Some(external) = self.state.object_by_name(kind, name) else {
            let rest = if kind == ObjectKind::Network { format!(" --driver overlay {name}") } else { String::new() };
            let message = format!("find the external {kind} {name}; create it with `skep {kind} create{rest}`");
            self.problem(service, message, true);
            return (ObjectId::new(self.seed.draw()), name.to_owned());
        };
        self.use_external(external);
        (external.id, external.spec.name.clone())
    }

    /// Warns if an external object has outdated content. If the object belongs to this stack, removes
    /// it from the stack, so that `stack rm` does not delete it.
    fn use_external(&mut self, object: &Object) {
        let (kind, name) = (object.kind(), &object.spec.name);
        let Some(owner) = stack_of(&object.spec.labels).filter(|_| !self.has_step(kind.word(), name)) else { return };
        if belongs_to(&object.spec.labels, self.name) {
            let mut labels = object.spec.labels.clone();
            labels.retain(|key, _| key != NAMESPACE_LABEL && key != NAME_LABEL);
            labels.insert(OWNER_LABEL.to_owned(), self.name.to_owned());
            self.add(Stage::Objects, labels_change(object, labels));
            self.step(kind.word(), name, StackAction::Update);
            self.notice(format!("{kind} {name} is now external, so it no longer belongs to the stack"));
        }
        if let Some(newer) = successor(self.state, object) {
            if !self.has_step(kind.word(), name) {
                self.step(kind.word(), name, StackAction::Keep);
            }
            self.notice(format!("{kind} {name} has old content, because stack {owner} now uses {}", newer.spec.name));
        }
    }
}

/// Returns the secret or config that the stack of `object` now uses in its place, if the stack no
/// longer uses `object` itself.
pub fn successor<'s>(state: &'s State, object: &Object) -> Option<&'s Object> {
    let stack = stack_of(&object.spec.labels)?;
    let name_in_file = |object: &Object| object.spec.labels.get(NAME_LABEL).unwrap_or(&object.spec.name).clone();
    let used = services_of(state, stack).filter(|service| !service.removing).flat_map(|service| used_by(&service.spec));
    let used: BTreeSet<ObjectId> = used.filter(|(kind, _)| *kind == object.kind()).map(|(_, id)| id).collect();
    if used.contains(&object.id) {
        return None;
    }
    let mut others = used.into_iter().filter_map(|id| Some(&**state.object(object.kind(), id)?));
    others.find(|other| belongs_to(&other.spec.labels, stack) && name_in_file(other) == name_in_file(object))
}

/// Returns `NAME.vNUMBER`. Shortens the name if the result would be too long.
fn numbered_name(name: &str, number: u64) -> String {
    let suffix = format!(".v{number}");
    name.chars().take(OBJECT_NAME_LEN_MAX - suffix.len()).chain(suffix.chars()).collect()
}

/// Compares two networks. Ignores the values that the managers have chosen: the VXLAN id (VNI), and
/// subnets that the user did not request.
fn is_same_network(existing: &ObjectSpec, wanted: &ObjectSpec) -> bool {
    let [existing, wanted] = [existing, wanted].map(|spec| pb::ObjectSpec::from(spec).content);
    let (Some(Content::Network(existing)), Some(Content::Network(wanted))) = (existing, wanted) else { return false };
    let has_subnet = |subnet: &pb::Subnet| {
        existing
            .subnets
            .iter()
            .any(|other| *other == pb::Subnet { last_given: other.last_given.clone(), ..subnet.clone() })
    };
    wanted.subnets.iter().all(has_subnet)
        && existing == pb::NetworkContent { subnets: existing.subnets.clone(), vni: existing.vni, ..wanted }
}
