//! Gives each confined stack a range of user ids, while it has containers on this machine.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, lchown};
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::create::file_error;
use super::{Runtime, RuntimeError};
use crate::container::{ContainerId, ContainerSpec, MountSource};
use crate::features::id_mapping_obstacle;
use crate::security::id_range::IdRange;
use crate::shim::options::MappedIds;

/// The ranges in use.
#[derive(Debug, Default)]
pub(crate) struct IdRanges {
    /// The owner and the range of each container. An entry counts only while the registry has its id.
    users: Mutex<BTreeMap<ContainerId, (String, IdRange)>>,
    obstacle: OnceLock<Option<String>>,
}

impl IdRanges {
    /// Registers a container of an earlier daemon.
    pub(super) fn adopt(&self, id: &ContainerId, spec: &ContainerSpec, range: Option<IdRange>) {
        let owner = spec.isolation.as_ref().and_then(|it| it.id_owner.clone());
        self.users.lock().extend(owner.zip(range).map(|entry| (id.clone(), entry)));
    }
}

impl Runtime {
    /// Returns why confined containers keep the user ids of this machine. Only the first call asks the kernel.
    #[must_use]
    pub fn id_mapping_obstacle(&self) -> Option<&str> {
        self.id_ranges.obstacle.get_or_init(|| id_mapping_obstacle(&self.config.data_dir)).as_deref()
    }

    /// Chooses the ids of a new container, and gives it the files that are made for it.
    pub(super) fn map_ids(&self, id: &ContainerId, spec: &ContainerSpec) -> Result<Option<MappedIds>, RuntimeError> {
        let Some(isolation) = &spec.isolation else { return Ok(None) };
        let Some(owner) = isolation.id_owner.as_ref().filter(|_| self.id_mapping_obstacle().is_none()) else {
            return Ok(None);
        };
        let range = self.choose_range(id, owner).ok_or_else(|| RuntimeError::Make {
            reason: "find free user ids: /etc/subuid or /etc/subgid covers those from 1879048192 on; shorten it".into(),
        })?;
        let mut shifted = Vec::new();
        for mount in &spec.mounts {
            let MountSource::Path { path, .. } = &mount.source else { continue };
            if isolation.own_files.as_ref().is_some_and(|dir| path.starts_with(dir)) {
                let found = path.symlink_metadata().map_err(file_error("examine", path))?;
                // The pre-start steps of a task mount its files again.
                if !range.contains(found.uid()) {
                    let (uid, gid) = (range.outer(found.uid()), range.outer(found.gid()));
                    lchown(path, Some(uid), Some(gid)).map_err(file_error("set the owner of", path))?;
                }
                shifted.push(path.clone());
            }
        }
        Ok(Some(MappedIds { range, shifted }))
    }

    fn choose_range(&self, id: &ContainerId, owner: &str) -> Option<IdRange> {
        let mut users = self.id_ranges.users.lock();
        users.retain(|id, _| self.registry.contains(id));
        let range = users.values().find(|(other, _)| other == owner).map(|(_, range)| *range).or_else(|| {
            let delegated = ["/etc/subuid", "/etc/subgid"].map(|path| fs::read_to_string(path).unwrap_or_default());
            IdRange::first_free(|range| users.values().any(|(_, used)| *used == range), &delegated.join("\n"))
        })?;
        users.insert(id.clone(), (owner.to_owned(), range));
        Some(range)
    }
}
