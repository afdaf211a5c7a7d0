//! Validates and applies changes to configs, secrets and other named objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::{Object, ObjectId, ObjectKind, ObjectSpec};

use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::check_version;
use crate::limits::OBJECTS_BYTES_MAX;

impl ApplyContext<'_> {
    pub(in super::super) fn create_object(&mut self, id: ObjectId, mut spec: ObjectSpec) -> Result<(), Refusal> {
        let kind = spec.content.kind();
        if ObjectKind::STORED.into_iter().any(|kind| self.state.object(kind, id).is_some()) {
            return Err(Refusal::Exists(format!("{kind} {id}")));
        }
        if self.state.object_by_name(kind, &spec.name).is_some() {
            return Err(Refusal::ObjectExists { kind, name: spec.name });
        }
        if self.state.objects.bytes() + spec.bytes() > OBJECTS_BYTES_MAX {
            return Err(Refusal::ObjectsFull { kind, name: spec.name, max: OBJECTS_BYTES_MAX });
        }
        self.complete_network(&mut spec)?;
        self.write_object(
            (kind, id),
            Some(Object { id, meta: self.new_meta(None), spec, versions: Default::default() }),
        );
        Ok(())
    }

    pub(in super::super) fn set_object_labels(
        &mut self,
        id: ObjectId,
        was: u64,
        labels: BTreeMap<String, String>,
    ) -> Result<(), Refusal> {
        let before = self.object(id, was)?;
        let spec = ObjectSpec { labels, ..before.spec.clone() };
        let after = Object { id, meta: self.new_meta(Some(&before.meta)), spec, versions: before.versions.clone() };
        self.write_object((before.kind(), id), Some(after));
        Ok(())
    }

    pub(in super::super) fn remove_object(&mut self, id: ObjectId, was: u64) -> Result<(), Refusal> {
        let before = self.object(id, was)?;
        self.check_network_is_unused(&before)?;
        self.check_file_is_unused(&before)?;
        self.write_object((before.kind(), id), None);
        Ok(())
    }

    pub(super) fn object(&self, id: ObjectId, was: u64) -> Result<Arc<Object>, Refusal> {
        let object = ObjectKind::STORED.into_iter().find_map(|kind| self.state.object(kind, id));
        let object = Arc::clone(object.ok_or(Refusal::NoObject(id))?);
        check_version(object.kind().word(), &id, object.meta.version, was)?;
        Ok(object)
    }
}
