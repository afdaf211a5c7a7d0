//! Validates and applies changes that affect a service's containers: secrets and configs with their
//! versions, registry logins, and dangerous options.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::model::danger::DangerousOption;
use skep_proto::model::network::{has_host_network, network_container};
use skep_proto::model::{
    ContainerSpec, FileContent, Object, ObjectContent, ObjectId, RegistryLogin, Service, ServiceId, ServiceSpec,
    TaskSpec,
};
use zeroize::Zeroizing;

use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::super::files::FileError;
use super::super::migrate::OldRule;
use crate::limits::OBJECTS_BYTES_MAX;

/// Maximum number of services that are listed in an error message.
const USERS_SHOWN: usize = 10;

/// Maximum number of unused older versions that are kept for each object.
const UNUSED_VERSIONS_MAX: usize = 4;

/// Maximum total size in bytes of an object's older versions. They must fit into one snapshot
/// message.
const OLDER_BYTES_MAX: usize = 2 << 20;

impl ApplyContext<'_> {
    /// Validates a new spec's container settings against the state, and resolves the references to
    /// secrets and configs. Unchanged settings are not validated again, so a user can scale a
    /// service even if its settings would no longer be accepted.
    pub(super) fn admit_container(&self, spec: &mut ServiceSpec, before: Option<&Service>) -> Result<(), Refusal> {
        if before.is_some_and(|before| before.spec.task == spec.task) {
            return Ok(());
        }
        self.state.resolve_files(spec)?;
        let denied = self.state.cluster().map(|cluster| cluster.spec.denied).unwrap_or_default();
        // A forbidden option is accepted if the service already had exactly this container spec. So
        // the service can keep that spec or roll back to it.
        let previous = before.and_then(|before| before.previous_spec.as_deref()).map(|spec| &spec.task);
        let known = || before.iter().flat_map(|before| before.revisions.values()).map(|it| &it.task).chain(previous);
        let counts_defaults = self.state.follows(OldRule::DeniesDefaults);
        let uses = if counts_defaults { DangerousOption::is_named_by } else { DangerousOption::is_used_by };
        for option in denied.iter().filter(|option| uses(*option, &spec.task)) {
            let is_same = |task: &TaskSpec| {
                uses(option, task)
                    && without_versions(task) == without_versions(&spec.task)
                    && network_container(&task.networks) == network_container(&spec.task.networks)
                    && has_host_network(&task.networks) == has_host_network(&spec.task.networks)
            };
            if !known().any(|task| is_same(task)) {
                return Err(Refusal::Denied { name: spec.name.to_string(), option });
            }
        }
        Ok(())
    }

    /// Refuses to remove a secret or config that is used by a service.
    pub(super) fn check_file_is_unused(&self, object: &Object) -> Result<(), Refusal> {
        let users = self.state.file_users(object.id);
        let mut names: BTreeSet<&str> = users.iter().map(|(service, _)| service.spec.name.as_str()).collect();
        names.extend(self.state.routes_with(object).map(|(service, _)| service.spec.name.as_str()));
        if names.is_empty() {
            return Ok(());
        }
        let mut users = names.iter().take(USERS_SHOWN).copied().collect::<Vec<_>>().join(", ");
        if names.len() > USERS_SHOWN {
            users += &format!(" and {} more", names.len() - USERS_SHOWN);
        }
        Err(FileError::InUse { kind: object.kind(), name: object.spec.name.clone(), users }.into())
    }

    /// Sets a registry login of a service. The version of the service does not change, because
    /// clients never see the login.
    pub(in super::super) fn set_registry_login(&mut self, id: ServiceId, login: RegistryLogin) -> Result<(), Refusal> {
        let service = self.state.service(id).filter(|service| !service.removing).ok_or(Refusal::NoService(id))?;
        let mut after = Service::clone(service);
        after.logins.set(login);
        self.write_service(id, Some(after));
        Ok(())
    }

    pub(in super::super) fn add_object_version(
        &mut self,
        id: ObjectId,
        was: u64,
        content: FileContent,
    ) -> Result<(), Refusal> {
        let before = self.object(id, was)?;
        let mut after = Object { meta: self.new_meta(Some(&before.meta)), ..Object::clone(&before) };
        let (ObjectContent::Config(file) | ObjectContent::Secret(file)) = &mut after.spec.content else {
            return Err(Refusal::NoObject(id));
        };
        let replaced = std::mem::replace(&mut file.data, content.data);
        after.versions.older.insert(after.versions.newest(), replaced);
        after.versions.updates = after.versions.updates.saturating_add(1);
        let users = self.state.file_users(id);
        let used: BTreeSet<u32> = users.iter().filter_map(|(_, file)| file.version).collect();
        let (kind, name) = (after.kind(), after.spec.name.clone());
        if !drop_unused_versions(&mut after, &used, &self.state.rollback_versions(id)) {
            return Err(FileError::VersionsFull { kind, name }.into());
        }
        if self.state.objects.bytes() - before.bytes() + after.bytes() > OBJECTS_BYTES_MAX {
            return Err(Refusal::ObjectsFull { kind, name, max: OBJECTS_BYTES_MAX });
        }
        self.state.check_route_secret(&after)?;
        let changed = Arc::new(after.clone());
        users.iter().try_for_each(|(service, _)| self.state.check_templates_with(&service.spec, &changed))?;
        self.write_object((kind, id), Some(after));
        Ok(())
    }
}

/// Returns a task's container spec with the secret and config versions cleared. A service may keep
/// a forbidden option only while its container spec is unchanged. That comparison ignores the
/// versions, so that the service can still rotate its secrets.
fn without_versions(task: &TaskSpec) -> ContainerSpec {
    let mut container = task.container.clone();
    container.files_mut().for_each(|(_, file)| file.version = None);
    container
}

/// Removes the oldest unused versions until the remaining versions are within the limits. The
/// `preferred` versions are removed last. Returns `false` if the versions that are in use already
/// exceed the limits.
fn drop_unused_versions(object: &mut Object, used: &BTreeSet<u32>, preferred: &BTreeSet<u32>) -> bool {
    let older = &mut object.versions.older;
    let bytes = |versions: &mut dyn Iterator<Item = &Zeroizing<Vec<u8>>>| versions.map(|it| it.len()).sum::<usize>();
    let mut unused: Vec<u32> = older.keys().rev().filter(|version| !used.contains(version)).copied().collect();
    unused.sort_by_key(|version| !preferred.contains(version));
    while unused.len() > UNUSED_VERSIONS_MAX || bytes(&mut older.values()) > OLDER_BYTES_MAX {
        let Some(oldest) = unused.pop() else { return false };
        older.remove(&oldest);
    }
    true
}
