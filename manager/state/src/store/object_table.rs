//! The table of all named objects: configs, secrets, networks and stacks. It also has an index of
//! their names.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::{Object, ObjectId, ObjectKind};

/// All named objects.
#[derive(Clone, Debug, Default)]
pub(super) struct ObjectTable {
    objects: BTreeMap<(ObjectKind, ObjectId), Arc<Object>>,
    /// The ids of the objects by kind and lower-case name.
    names: BTreeMap<(ObjectKind, String), ObjectId>,
    /// Size of all objects in bytes.
    bytes: usize,
    /// Id of the ingress network.
    pub(super) ingress: Option<ObjectId>,
}

impl ObjectTable {
    /// Returns one object.
    pub(super) fn get(&self, kind: ObjectKind, id: ObjectId) -> Option<&Arc<Object>> {
        self.objects.get(&(kind, id))
    }

    /// Returns a mutable reference to an object. The caller must not change its name or size.
    pub(super) fn get_mut(&mut self, key: (ObjectKind, ObjectId)) -> Option<&mut Arc<Object>> {
        self.objects.get_mut(&key)
    }

    /// Looks up an object by kind and name. Names are case-insensitive.
    pub(super) fn by_name(&self, kind: ObjectKind, name: &str) -> Option<&Arc<Object>> {
        self.get(kind, *self.names.get(&(kind, name.to_ascii_lowercase()))?)
    }

    /// Returns all objects of a kind, ordered by id.
    pub(super) fn of_kind(&self, kind: ObjectKind) -> impl Iterator<Item = &Arc<Object>> {
        let all = (kind, ObjectId::new(0))..=(kind, ObjectId::new(u128::MAX));
        self.objects.range(all).map(|(_, object)| object)
    }

    /// Returns all objects, ordered by kind and id.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.objects.values()
    }

    /// Returns the size of all objects in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds or replaces an object, or removes it if `after` is `None`. Returns the old object.
    pub(super) fn set(&mut self, key: (ObjectKind, ObjectId), after: Option<Arc<Object>>) -> Option<Arc<Object>> {
        let before = self.objects.remove(&key);
        if let Some(before) = &before {
            self.names.remove(&name_key(before));
            self.bytes -= before.bytes();
            self.ingress = self.ingress.filter(|id| *id != before.id);
        }
        if let Some(after) = after {
            self.names.insert(name_key(&after), after.id);
            self.bytes += after.bytes();
            if after.spec.content.network().is_some_and(|network| network.is_ingress) {
                self.ingress = Some(after.id);
            }
            self.objects.insert(key, after);
        }
        before
    }
}

fn name_key(object: &Object) -> (ObjectKind, String) {
    (object.kind(), object.spec.name.to_ascii_lowercase())
}
