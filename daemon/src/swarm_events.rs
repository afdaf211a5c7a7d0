//! Publishes the changes of services, nodes, configs, secrets and networks as events, for
//! `skep events` and `docker events`.
//!
//! Each manager detects changes by comparing its own copy of the state with what it saw before.
//! This needs no leader, so events continue during an election. The drawback is that several quick
//! changes to one object can be merged into one event.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use skep_api::json::node::{availability_word, role_word, state_word};
use skep_api::json::service::update_word;
use skep_engine::event::{EventKind, Events};
use skep_manager::store::{ChangedObjects, State, Store, Subscription, Topics};
use skep_proto::model::id::to_text;
use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::model::{Mode, Node, NodeId, Object, ObjectId, ObjectKind, Service, ServiceId};
use skep_proto::pb;
use tokio_util::task::AbortOnDropHandle;

/// The kinds of named objects that have events.
const OBJECT_KINDS: [(ObjectKind, EventKind); 3] = [
    (ObjectKind::Config, EventKind::Config),
    (ObjectKind::Secret, EventKind::Secret),
    (ObjectKind::Network, EventKind::SwarmNetwork),
];

/// The kind and the id of an object.
type ObjectKey = (EventKind, u128);

/// Publishes the events of the swarm while this node is a manager.
#[derive(Debug)]
pub(crate) struct SwarmEvents {
    events: Events,
    task: parking_lot::Mutex<Option<AbortOnDropHandle<()>>>,
}

/// An object as this manager last saw it.
#[derive(Debug)]
enum SeenObject {
    /// A service. The `Arc` is shared with the cluster state, so a cheap pointer comparison can
    /// show that the service is unchanged. This is the usual case, because most changes affect only
    /// tasks.
    Service(Arc<Service>),
    /// Any other object. Only a summary is kept, because the object can contain secret keys.
    Other(Box<ObjectSummary>),
}

impl SeenObject {
    fn name(&self) -> &str {
        match self {
            Self::Service(service) => service.spec.name.as_str(),
            Self::Other(summary) => &summary.name,
        }
    }

    fn stack(&self) -> Option<&str> {
        match self {
            Self::Service(service) => stack_of(&service.spec.labels),
            Self::Other(summary) => summary.stack.as_deref(),
        }
    }
}

/// The properties of an object that appear in its events.
#[derive(Debug, PartialEq)]
struct ObjectSummary {
    name: String,
    /// The stack of a named object.
    stack: Option<String>,
    /// Version of the object. A new version causes an event, even if no value has changed.
    version: u64,
    /// The object's properties as (name, value) pairs. If a value changes, the event contains the
    /// old and the new value.
    values: Vec<(&'static str, String)>,
}

impl SwarmEvents {
    /// Creates a publisher that is not yet connected to a store.
    pub(crate) fn new(events: Events) -> Self {
        Self { events, task: parking_lot::Mutex::default() }
    }

    /// Starts publishing the changes of this store. If `store` is `None`, stops publishing.
    pub(crate) fn follow(&self, store: Option<&Store>) {
        *self.task.lock() = store.map(|store| {
            let subscription =
                store.subscribe_to(Topics { services: true, nodes: true, objects: true, ..Topics::NONE });
            let state = store.read();
            let seen = all_keys(&state).into_iter().filter_map(|key| Some((key, find(&state, key)?))).collect();
            AbortOnDropHandle::new(tokio::spawn(publish(store.clone(), subscription, seen, self.events.clone())))
        });
    }
}

async fn publish(
    store: Store,
    mut subscription: Subscription,
    mut seen: HashMap<ObjectKey, SeenObject>,
    events: Events,
) {
    loop {
        let changed = subscription.changed().await;
        let mut keys = changed_keys(&changed);
        if changed.all {
            keys.extend(all_keys(&store.read()).iter().chain(seen.keys()));
        }
        for key in keys {
            let new = find(&store.read(), key);
            let entry = seen.entry(key);
            let old = if let Entry::Occupied(old) = &entry { Some(old.get()) } else { None };
            if let Some((action, attributes)) = event(old, new.as_ref()) {
                events.publish(key.0, action, to_text(key.1), attributes);
            }
            match (entry, new) {
                (entry, Some(new)) => _ = entry.insert_entry(new),
                (Entry::Occupied(old), None) => _ = old.remove(),
                (Entry::Vacant(_), None) => {}
            }
        }
    }
}

fn changed_keys(changed: &ChangedObjects) -> BTreeSet<ObjectKey> {
    let services = changed.services.iter().map(|id| (EventKind::Service, id.bits()));
    let nodes = changed.nodes.iter().map(|id| (EventKind::Node, id.bits()));
    let objects = changed.objects.iter().filter_map(|(kind, id)| {
        let (_, event_kind) = OBJECT_KINDS.iter().find(|(known, _)| known == kind)?;
        Some((*event_kind, id.bits()))
    });
    services.chain(nodes).chain(objects).collect()
}

fn all_keys(state: &State) -> Vec<ObjectKey> {
    let mut keys: Vec<_> = state.services().map(|service| (EventKind::Service, service.id.bits())).collect();
    keys.extend(state.nodes().map(|node| (EventKind::Node, node.id.bits())));
    for (kind, event_kind) in OBJECT_KINDS {
        keys.extend(state.objects(kind).map(|object| (event_kind, object.id.bits())));
    }
    keys
}

/// Looks up an object. Returns `None` if it does not exist. A service that is being removed counts
/// as nonexistent.
fn find(state: &State, (kind, id): ObjectKey) -> Option<SeenObject> {
    let summary = match kind {
        EventKind::Service => {
            return state.service(ServiceId::new(id)).filter(|it| !it.removing).cloned().map(SeenObject::Service);
        }
        EventKind::Node => node_summary(state.node(NodeId::new(id))?),
        _ => {
            let (object_kind, _) = OBJECT_KINDS.into_iter().find(|(_, event_kind)| *event_kind == kind)?;
            object_summary(state.object(object_kind, ObjectId::new(id))?)
        }
    };
    Some(SeenObject::Other(Box::new(summary)))
}

fn service_summary(service: &Service) -> ObjectSummary {
    let replicas =
        if let Mode::Replicated { replicas } = service.spec.mode { replicas.to_string() } else { String::new() };
    let update = service.update_status.as_ref().and_then(|status| update_word(&status.into()));
    let values = vec![
        ("image", service.spec.task.container.image.clone()),
        ("replicas", replicas),
        ("updatestate", update.unwrap_or_default().to_owned()),
    ];
    ObjectSummary { name: service.spec.name.to_string(), version: service.spec_version, values, stack: None }
}

fn node_summary(node: &Node) -> ObjectSummary {
    let (spec, status) = (pb::NodeSpec::from(&node.spec), pb::NodeStatus::from(&node.status));
    let values = vec![
        ("availability", availability_word(spec.availability).to_owned()),
        ("role", role_word(spec.role).to_owned()),
        ("state", state_word(status.state).to_owned()),
    ];
    ObjectSummary { name: node.description.hostname.clone(), version: node.meta.version, values, stack: None }
}

fn object_summary(object: &Object) -> ObjectSummary {
    let stack = stack_of(&object.spec.labels).map(str::to_owned);
    ObjectSummary { name: object.spec.name.to_string(), stack, version: object.meta.version, values: Vec::new() }
}

/// Compares the old and the new state of an object. Returns the action and the attributes of the
/// resulting event, or `None` if nothing changed.
fn event(old: Option<&SeenObject>, new: Option<&SeenObject>) -> Option<(&'static str, BTreeMap<String, String>)> {
    let (action, mut attributes) = match (old, new) {
        (Some(SeenObject::Service(old)), Some(SeenObject::Service(new))) if Arc::ptr_eq(old, new) => return None,
        (Some(SeenObject::Service(old)), Some(SeenObject::Service(new))) => {
            ("update", changed_values(&service_summary(old), &service_summary(new))?)
        }
        (Some(SeenObject::Other(old)), Some(SeenObject::Other(new))) => ("update", changed_values(old, new)?),
        (_, Some(_)) => ("create", BTreeMap::new()),
        (_, None) => ("remove", BTreeMap::new()),
    };
    attributes.insert("name".to_owned(), new.or(old)?.name().to_owned());
    // The stack decides which tokens see the event.
    attributes.extend(new.or(old)?.stack().map(|stack| (NAMESPACE_LABEL.to_owned(), stack.to_owned())));
    Some((action, attributes))
}

/// Returns the old and the new text of each changed value, or `None` if the summaries are equal.
fn changed_values(old: &ObjectSummary, new: &ObjectSummary) -> Option<BTreeMap<String, String>> {
    let mut attributes = BTreeMap::new();
    for ((name, old), (_, new)) in old.values.iter().zip(&new.values).filter(|(old, new)| old != new) {
        let texts = [("old", old), ("new", new)].into_iter().filter(|(_, text)| !text.is_empty());
        attributes.extend(texts.map(|(age, text)| (format!("{name}.{age}"), text.clone())));
    }
    (old != new).then_some(attributes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(version: u64, replicas: &str) -> SeenObject {
        let values = vec![("image", "web".to_owned()), ("replicas", replicas.to_owned())];
        SeenObject::Other(Box::new(ObjectSummary { name: "web".to_owned(), version, values, stack: None }))
    }

    #[test]
    fn update_event_contains_only_changed_values() {
        let (action, attributes) = event(Some(&web(1, "1")), Some(&web(2, "3"))).unwrap();
        let attributes: Vec<String> = attributes.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!((action, attributes.join(" ").as_str()), ("update", "name=web replicas.new=3 replicas.old=1"));
    }

    #[test]
    fn unchanged_object_causes_no_event() {
        let action = |old, new| event(old, new).map(|(action, _)| action);
        let web = web(1, "1");
        assert_eq!((action(Some(&web), Some(&web)), action(None, None)), (None, None));
        assert_eq!((action(None, Some(&web)), action(Some(&web), None)), (Some("create"), Some("remove")));
    }
}
