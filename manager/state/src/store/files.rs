//! Finds the secrets and configs that a service refers to. Also finds the services that use a given
//! secret or config.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::model::file_template::{FileTemplateError, TemplateInputs, expand_file};
use skep_proto::model::template::TaskValues;
use skep_proto::model::{
    ContainerSpec, FileReference, NodeId, Object, ObjectContent, ObjectId, ObjectKind, OnChange, Service, ServiceId,
    ServiceSpec, TaskId,
};
use zeroize::Zeroizing;

use super::{Refusal, State};

/// The reason why a secret or config cannot be used, changed or removed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// No object has the requested name or id.
    #[error("find {kind} {name}: it does not exist (any more); create it with `skep {kind} create`")]
    Missing {
        /// The kind of object.
        kind: ObjectKind,
        /// The name in the reference.
        name: String,
    },
    /// The reference contains both an id and a name, and they do not match.
    #[error("use {kind} {name}: the given id belongs to {kind} {other}; give only the name")]
    OtherName {
        /// The kind of object.
        kind: ObjectKind,
        /// The name in the reference.
        name: String,
        /// The name of the object.
        other: String,
    },
    /// The requested version of the object does not exist.
    #[error("find version {version} of {kind} {name}: it does not exist (any more); the newest one is {newest}")]
    NoVersion {
        /// The kind of object.
        kind: ObjectKind,
        /// The name of the object.
        name: String,
        /// The version in the reference.
        version: u32,
        /// The newest version of the object.
        newest: u32,
    },
    /// The object is a template that cannot be expanded.
    #[error("expand the template in {kind} {name}")]
    Template {
        /// The kind of object.
        kind: ObjectKind,
        /// The name of the object.
        name: String,
        /// The reason.
        #[source]
        source: FileTemplateError,
    },
    /// The object is still used by services.
    #[error("remove {kind} {name}: it is in use by the following service{}: {users}; update or remove its users, and wait for the result", if users.contains(',') { "s" } else { "" })]
    InUse {
        /// The kind of object.
        kind: ObjectKind,
        /// The name of the object.
        name: String,
        /// Names of some services that use the object.
        users: String,
    },
    /// The object has the maximum number of versions, and none can be dropped because services
    /// still use them.
    #[error("update {kind} {name}: services use too many of its older versions; move them to a newer one first")]
    VersionsFull {
        /// The kind of object.
        kind: ObjectKind,
        /// The name of the object.
        name: String,
    },
}

/// The secrets and configs of one container, in the order of [`ContainerSpec::files`]. The objects
/// are reference-counted, so they can be used after the state is unlocked.
#[derive(Debug)]
pub struct ResolvedFiles {
    files: Vec<(FileReference, Arc<Object>)>,
    env: Vec<String>,
}

impl ResolvedFiles {
    /// Returns the references of all files.
    pub fn references(&self) -> impl Iterator<Item = &FileReference> {
        self.files.iter().map(|(reference, _)| reference)
    }

    /// Returns the secrets and configs that are needed to create the file at `position`. If the
    /// file is a template, returns all secrets and configs of the container, because a template can
    /// include any of them.
    #[must_use]
    pub fn sources(&self, position: usize) -> Vec<ObjectId> {
        match self.files.get(position) {
            Some((_, object)) if !is_template(object) => vec![object.id],
            _ => self.files.iter().map(|(_, object)| object.id).collect(),
        }
    }

    /// Returns the content that one task gets for the file at this position.
    ///
    /// # Errors
    /// If the file is a template that cannot be expanded.
    ///
    /// # Panics
    /// If there is no file at this position.
    pub fn content(&self, position: usize, values: &TaskValues<'_>) -> Result<Zeroizing<Vec<u8>>, FileError> {
        self.expand(position, values, |_| {})
    }

    /// Returns whether the tasks of a service get a signal for a new version of an object, because a
    /// template with a signal includes the object.
    #[must_use]
    pub fn has_signalled_template_with(&self, spec: &ServiceSpec, id: ObjectId) -> bool {
        let is_included = Cell::new(false);
        let note =
            |file: &FileReference| is_included.set(is_included.get() || (file.id, file.version) == (Some(id), None));
        let signalled = self.references().enumerate().filter(|(_, file)| matches!(file.on_change, OnChange::Signal(_)));
        signalled.for_each(|(position, _)| drop(self.expand(position, &example_values(spec), note)));
        is_included.get()
    }

    /// Does the same as [`Self::content`], and calls `on_include` for each file that a template includes.
    fn expand(
        &self,
        position: usize,
        values: &TaskValues<'_>,
        on_include: impl Fn(&FileReference),
    ) -> Result<Zeroizing<Vec<u8>>, FileError> {
        let (reference, object) = &self.files[position];
        let data = object.data_of(reference.version).unwrap_or_default();
        if !is_template(object) {
            return Ok(data.to_vec().into());
        }
        let file = |kind: ObjectKind, target: &str| {
            let found = self.files.iter().find(|(file, object)| object.kind() == kind && file.target == target);
            found.inspect(|(file, _)| on_include(file)).and_then(|(file, object)| object.data_of(file.version))
        };
        expand_file(data, &TemplateInputs { values, env: &self.env, file: &file })
            .map_err(|source| FileError::Template { kind: object.kind(), name: reference.name.clone(), source })
    }

    /// Checks that all templates can be expanded for the tasks of a service.
    fn check_templates(&self, spec: &ServiceSpec) -> Result<(), FileError> {
        let values = example_values(spec);
        let mut templates = self.files.iter().enumerate().filter(|(_, (_, object))| is_template(object));
        templates.try_for_each(|(position, _)| self.content(position, &values).map(drop))
    }
}

/// Returns values for the placeholders of a template, for checks that have no task.
fn example_values(spec: &ServiceSpec) -> TaskValues<'_> {
    TaskValues {
        service: ServiceId::new(0),
        service_name: spec.name.as_str(),
        service_labels: &spec.labels,
        node: NodeId::new(0),
        hostname: "",
        architecture: "",
        task: TaskId::new(0),
        slot: 0,
    }
}

fn is_template(object: &Object) -> bool {
    matches!(&object.spec.content, ObjectContent::Config(file) | ObjectContent::Secret(file) if file.is_template)
}

/// Returns the secrets and configs that a service uses in any of its revisions or in its previous
/// spec.
pub(super) fn referenced_files(service: &Service) -> impl Iterator<Item = ObjectId> {
    let previous = service.previous_spec.as_deref().map(|spec| &spec.task);
    let tasks = service.revisions.values().map(|revision| &revision.task).chain(previous);
    tasks.flat_map(|task| task.container.files()).filter_map(|(_, file)| file.id)
}

impl State {
    /// Fills in the object id of each secret and config reference in a spec, as `apply` does. A
    /// reference that has `OnChange::Roll` and no version also gets the object's newest version.
    ///
    /// # Errors
    /// If an object or a version does not exist, or if a template cannot be expanded.
    pub(crate) fn resolve_files(&self, spec: &mut ServiceSpec) -> Result<(), Refusal> {
        for (kind, reference) in spec.task.container.files_mut() {
            let object = self.referenced(kind, reference)?;
            reference.id = Some(object.id);
            reference.name.clone_from(&object.spec.name);
            if reference.on_change == OnChange::Roll {
                reference.version.get_or_insert(object.versions.newest());
            }
        }
        Ok(self.files_of(&spec.task.container)?.check_templates(spec)?)
    }

    /// Returns the secrets and configs of a container.
    ///
    /// # Errors
    /// If an object or a version does not exist.
    pub fn files_of(&self, container: &ContainerSpec) -> Result<ResolvedFiles, FileError> {
        let file = |(kind, file): (_, &FileReference)| Ok((file.clone(), Arc::clone(self.referenced(kind, file)?)));
        let files: Vec<_> = container.files().map(file).collect::<Result<_, FileError>>()?;
        let has_template = files.iter().any(|(_, object)| is_template(object));
        Ok(ResolvedFiles { files, env: if has_template { container.env.clone() } else { Vec::new() } })
    }

    /// Checks that the templates of a service would still work if an object had different content.
    pub(super) fn check_templates_with(&self, spec: &ServiceSpec, changed: &Arc<Object>) -> Result<(), FileError> {
        let mut files = self.files_of(&spec.task.container)?;
        files
            .files
            .iter_mut()
            .filter(|(_, object)| object.id == changed.id)
            .for_each(|file| file.1 = Arc::clone(changed));
        files.check_templates(spec)
    }

    fn referenced(&self, kind: ObjectKind, reference: &FileReference) -> Result<&Arc<Object>, FileError> {
        let name = || reference.name.clone();
        let found = match reference.id {
            Some(id) => self.object(kind, id),
            None => self.object_by_name(kind, &reference.name),
        };
        let object = found.ok_or_else(|| FileError::Missing { kind, name: name() })?;
        if !object.spec.name.eq_ignore_ascii_case(&reference.name) {
            return Err(FileError::OtherName { kind, name: name(), other: object.spec.name.clone() });
        }
        match reference.version {
            Some(version) if object.data_of(Some(version)).is_none() => {
                Err(FileError::NoVersion { kind, name: name(), version, newest: object.versions.newest() })
            }
            _ => Ok(object),
        }
    }

    /// Returns the services that still need an object, each with its reference to the object. A
    /// service needs the object if one of these specs refers to it: the current spec, an older spec
    /// whose tasks should still run, or the rollback target of an unfinished update.
    pub fn file_users(&self, id: ObjectId) -> Vec<(&Arc<Service>, &FileReference)> {
        let is_wanted = |(_, file): &(ObjectKind, &FileReference)| file.id == Some(id);
        let mut users = Vec::new();
        for service in self.services_with_file(id) {
            let has_live_task = |version: u64| {
                let mut tasks = self.tasks_of(service.id).filter(|task| task.spec_version == version);
                tasks.any(|task| task.desired.is_live() && !task.status.state.is_terminal())
            };
            let revisions = service.revisions.iter().filter(|(version, revision)| {
                revision.task.container.files().any(|file| is_wanted(&file))
                    && (**version == service.spec_version || has_live_task(**version))
            });
            let is_updating = service.update_status.as_ref().is_some_and(|status| status.completed_at.is_none());
            let previous = service.previous_spec.as_deref().filter(|_| is_updating).map(|spec| &spec.task);
            let tasks = revisions.map(|(_, revision)| &revision.task).chain(previous);
            let files = tasks.flat_map(|task| task.container.files()).filter(is_wanted);
            users.extend(files.map(|(_, file)| (service, file)));
        }
        users
    }

    /// Returns the versions of an object that services would need after a rollback.
    pub(super) fn rollback_versions(&self, id: ObjectId) -> BTreeSet<u32> {
        let previous = self.services_with_file(id).filter_map(|service| service.previous_spec.as_deref());
        let files = previous.flat_map(|spec| spec.task.container.files());
        files.filter(|(_, file)| file.id == Some(id)).filter_map(|(_, file)| file.version).collect()
    }

    fn services_with_file(&self, id: ObjectId) -> impl Iterator<Item = &Arc<Service>> {
        let referring = self.files.range((id, ServiceId::new(0))..=(id, ServiceId::new(u128::MAX)));
        referring.filter_map(|(_, service)| self.service(*service)).filter(|service| !service.removing)
    }
}
