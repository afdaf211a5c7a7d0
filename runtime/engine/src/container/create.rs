//! Creates containers.

use std::path::PathBuf;
use std::sync::Arc;

use skep_common::task::blocking;
use skep_image::Image;
use skep_runtime::container::command;
use skep_runtime::{ContainerId, RuntimeError};

use super::engine::Engine;
use super::instance::Container;
use super::machine::anonymous_labels;
use super::project_volumes;
use super::record_files::StoredState;
use crate::container::networks::SHORT_ID;
use crate::container::record::{RECORD_VERSION, Record};
use crate::container::{
    ContainerConfig, ContainerDetails, ContainerError, NewContainer, VolumeMount, defaults, mounts, name,
};
use crate::image::changes;
use crate::random::{random, random_id};

/// Maximum number of attempts to generate an unused name. If all attempts fail, the container's id
/// is used as its name.
const NAMES_MAX: u32 = 10;

impl Engine {
    /// Creates a container. On error, leaves nothing behind.
    pub(super) async fn create(self: Arc<Self>, request: NewContainer) -> Result<ContainerDetails, ContainerError> {
        let id = container_id(request.id.as_deref())?;
        if !self.index.lock().reserve_id(id.as_str()) {
            return Err(RuntimeError::Exists { id }.into());
        }
        let created = self.build(&id, request).await;
        match &created {
            Ok(container) => {
                self.index.lock().insert(id.as_str(), Arc::clone(container));
                self.publish(&container.current().record, "create", &[]);
            }
            Err(_) => {
                self.machine.release_image(id.as_str());
                self.index.lock().remove(id.as_str());
            }
        }
        created.map(|container| container.details())
    }

    async fn build(&self, id: &ContainerId, request: NewContainer) -> Result<Arc<Container>, ContainerError> {
        let name = self.reserve_name(&request.name, id.as_str())?;
        let image = self.machine.image(&request.config.spec.image).await?;
        let has_early_run = request.is_transient;
        if !has_early_run {
            self.machine.keep_image(id.as_str(), &image.id, false).await?;
        }
        let mut record = self.record(id, request, &image)?;
        record.name = name;
        let home = if record.is_transient {
            self.machine.temporary_home(id)
        } else {
            let (records, id) = (self.records.clone(), id.to_string());
            blocking(move || records.create_home(&id)).await?
        };
        let container = Container::new(id.clone(), record, StoredState::default(), home);
        let built = match self.store_new(&container, image.layers).await {
            Ok(()) if has_early_run => self.prepare_run(&container).await,
            result => result,
        };
        if let Err(error) = built {
            if let Err(leftover) = self.remove_parts(&container, true).await {
                tracing::warn!(container.id = %id, error = %leftover, "the remains of a container that could not be created cannot be removed");
            }
            return Err(error);
        }
        Ok(container)
    }

    /// Computes the record of a new container from the request and its image.
    fn record(&self, id: &ContainerId, request: NewContainer, image: &Image) -> Result<Record, ContainerError> {
        let mut config = request.config;
        self.add_volumes_from(&mut config)?;
        defaults::add(&mut config, &image.config);
        // The managers have decided for a task.
        if !request.is_transient {
            defaults::close_inner_ports(&mut config);
        }
        if let Some(log) = &mut config.log {
            log.add_defaults(&self.default_log.lock());
            // The managers have checked the options of a task.
            if !request.is_transient {
                log.check()?;
            }
            log.apply(&mut config.spec, &image.config.env)?;
        }
        mounts::add_image_volumes(&mut config, &image.config.volumes);
        self.check_networks(&mut config)?;
        mounts::check(&config)?;
        defaults::check(&config, request.is_transient, &image.config)?;
        let anonymous_volumes = name_volumes(&mut config);
        Ok(Record {
            version: RECORD_VERSION,
            id: id.as_str().to_owned(),
            image_id: image.id.clone(),
            command: command::command(&config.spec, &image.config),
            shell: changes::shell(&image.config),
            stop_signal: defaults::stop_signal(&config, &image.config)?,
            anonymous_volumes,
            created_ns: self.now_ns(),
            is_transient: request.is_transient || config.auto_remove,
            redirects_docker_paths: true,
            config: Arc::new(config),
            ..Record::default()
        })
    }

    fn add_volumes_from(&self, config: &mut ContainerConfig) -> Result<(), ContainerError> {
        for entry in config.volumes_from.clone() {
            let (reference, read_only) = mounts::parse_volumes_from(&entry);
            let other = Arc::clone(&self.find(reference)?.current().record.config);
            mounts::add_volumes_from(config, &other, read_only);
        }
        Ok(())
    }

    /// Reserves and returns the name `wanted`, or a generated name if `wanted` is empty.
    fn reserve_name(&self, wanted: &str, id: &str) -> Result<String, ContainerError> {
        let mut index = self.index.lock();
        if !wanted.is_empty() {
            let name = valid_name(wanted)?;
            return index.reserve_name(name, id).map(|()| name.to_owned());
        }
        let generated = (0..NAMES_MAX).map(|tries| name::generated(u64::from_ne_bytes(random()), tries));
        let free = generated.chain([id.to_owned()]).find(|name| index.reserve_name(name, id).is_ok());
        free.ok_or_else(|| ContainerError::NameInUse { name: id.to_owned(), id: id.to_owned() })
    }

    /// Stores the record of a new container, and then creates its volumes. This order ensures that
    /// a crash never leaves a volume without a container.
    async fn store_new(&self, container: &Container, layers: Vec<PathBuf>) -> Result<(), ContainerError> {
        let record = container.current().record.clone();
        let (id, anonymous) = (record.id.clone(), record.anonymous_volumes.clone());
        if record.is_transient && !anonymous.is_empty() {
            let (records, id) = (self.records.clone(), id.clone());
            blocking(move || records.save_volumes(&id, &anonymous)).await?;
        }
        let wanted = record.config.volumes.clone();
        self.save(record, StoredState::default()).await?;
        if !wanted.is_empty() {
            let volumes = self.machine.reserve_volumes(&id, wanted.clone()).await?;
            let dirs: Vec<PathBuf> = volumes.into_iter().map(|volume| volume.path).collect();
            if wanted.iter().any(project_volumes::is_project_volume) {
                let Record { config, image_id, .. } = container.current().record.clone();
                let (volumes, image, dirs) =
                    (self.machine.volumes().clone(), self.machine.image(&image_id).await?, dirs.clone());
                blocking(move || project_volumes::prepare(&volumes, &config, &dirs, &image)).await?;
            }
            self.machine.fill_volumes(wanted, layers).await?;
            container.current().record.volume_dirs = dirs;
        }
        Ok(())
    }
}

/// Returns the name without a leading slash, or an error if the name is invalid.
pub(super) fn valid_name(text: &str) -> Result<&str, ContainerError> {
    name::valid(text).ok_or_else(|| ContainerError::Invalid {
        reason: format!(
            "use the name {text:?}: a name has 2 to 255 characters of a-z, A-Z, 0-9, '_', '.' and '-', and begins with a letter or digit"
        ),
    })
}

/// Returns the requested id, or generates a random one. The first 12 characters of the id become
/// the default hostname, and some programs mistake an all-digit hostname for an IP address. So a
/// random id always has a letter among its first 12 characters. *Source:* Docker.
fn container_id(wanted: Option<&str>) -> Result<ContainerId, ContainerError> {
    let has_letter = |id: &String| id[..SHORT_ID].bytes().any(|byte| !byte.is_ascii_digit());
    let id = match wanted {
        Some(id) => id.to_owned(),
        None => std::iter::repeat_with(random_id).find(has_letter).expect("the iterator has no end"),
    };
    ContainerId::new(id).map_err(|id| ContainerError::Invalid {
        reason: format!("use the container id {id:?}: an id has 1 to 64 characters of a-z, 0-9 and '-'"),
    })
}

/// Gives a random name to each unnamed volume. Returns the names of all anonymous volumes in
/// `config`, including volumes that come from other containers.
fn name_volumes(config: &mut ContainerConfig) -> Vec<String> {
    for volume in config.volumes.iter_mut().filter(|volume| volume.name.is_empty()) {
        volume.name = random_id();
        volume.labels.extend(anonymous_labels());
    }
    let is_anonymous = |volume: &&VolumeMount| anonymous_labels().keys().all(|key| volume.labels.contains_key(key));
    config.volumes.iter().filter(is_anonymous).map(|volume| volume.name.clone()).collect()
}
