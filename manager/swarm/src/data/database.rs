//! Finds the known databases. On shared storage, a second server must not start while the first one may still run.

use crate::data::DataIdentities;
use easy_ext::ext;
use skep_proto::model::data::is_shared_filesystem;
use skep_proto::model::{DataKind, Mode, NodeId, Slot, Task};
use skep_proto::model::{Mount, MountKind, Service};

use super::DataView;
use super::losses::is_on_server;
use skep_manager_state::store::State;

/// The rules for data on shared storage.
#[ext(SharedDatabases)]
pub impl State {
    /// Returns whether the successor of a task must wait until the task has certainly stopped.
    fn is_single_writer(&self, task: &Task) -> bool {
        self.service(task.service).is_some_and(|it| it.is_single_writer(task)) || self.writes_shared_database(task)
    }

    /// Returns whether a task writes a known database on shared storage, and its spec sets no end to the wait for it.
    fn writes_shared_database(&self, task: &Task) -> bool {
        let Some(service) = self.service(task.service) else { return false };
        let Some(node) = task.node else { return false };
        let Some(revision) = service.revision_of(task) else { return false };
        let view = DataView::of(self, service, revision);
        let is_replicated = matches!(view.spec.mode, Mode::Replicated { .. });
        if !is_replicated || view.task.is_single_writer() || view.may_leave_data() {
            return false;
        }
        view.has_database_on_server() || view.has_database_on_shared_source(task.slot, node)
    }

    /// Returns whether a service writes files that other machines also see.
    fn writes_shared_storage(&self, service: &Service) -> bool {
        let is_on_server = |mount: &Mount| match &mount.kind {
            MountKind::Volume(options) => options.driver_options.get("type").is_some_and(|it| is_shared_filesystem(it)),
            _ => false,
        };
        service.spec.task.container.mounts.iter().any(|mount| !mount.read_only && is_on_server(mount))
            || self
                .claims()
                .of_service(&service.spec.name.folded())
                .any(|it| it.is_shared && self.claimant(it).is_some())
    }
}

impl DataView<'_> {
    /// Returns whether the tasks are servers of a known database, with files that are no cache.
    pub fn runs_database(&self) -> bool {
        let mounted = self.task.writable_mounts().map(|it| it.target.as_str());
        let mut paths = mounted.chain(self.image_volumes().into_iter().map(|(_, path)| path));
        !self.spec.mode.is_job() && paths.any(|path| self.keeps_database_at(path))
    }

    /// Returns whether a path in the container has the files of a known database, and is no cache.
    fn keeps_database_at(&self, path: &str) -> bool {
        self.task.container.has_database_at(path) && !self.is_cache(path)
    }

    /// Returns whether the tasks write a database to a volume with the options of a file server.
    fn has_database_on_server(&self) -> bool {
        self.task.writable_mounts().any(|mount| is_on_server(mount) && self.keeps_database_at(&mount.target))
    }

    /// Returns whether a slot writes a database to a source that its node has reported as shared.
    fn has_database_on_shared_source(&self, slot: Slot, node: NodeId) -> bool {
        for (mount, path) in self.data_targets() {
            if mount.is_written && self.keeps_database_at(path) {
                let source = self.source_on(&mount, slot, node, "");
                if self.kind(node, &source) == Some(DataKind::Shared) {
                    return true;
                }
            }
        }
        false
    }
}
