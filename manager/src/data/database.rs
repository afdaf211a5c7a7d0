//! Finds the known databases. On shared storage, a second server must not start while the first one may still run.

use skep_proto::model::{DataKind, DataMount, Mode, Task};

use super::DataView;
use super::losses::is_on_server;
use crate::store::State;

impl State {
    /// Returns whether the successor of a task must wait until the task has certainly stopped.
    pub(crate) fn is_single_writer(&self, task: &Task) -> bool {
        self.service(task.service).is_some_and(|it| it.is_single_writer(task)) || self.writes_shared_database(task)
    }

    /// Returns whether a task writes a known database on shared storage, and its spec sets no end to the wait for it.
    pub(crate) fn writes_shared_database(&self, task: &Task) -> bool {
        let Some((service, node)) = self.service(task.service).zip(task.node) else { return false };
        let Some(view) = service.revision_of(task).map(|it| DataView::of(self, service, it)) else { return false };
        let is_database = |path: &str| view.task.container.has_database_at(path) && !view.is_cache(path);
        let is_shared = |(mount, path): (DataMount, &str)| {
            is_database(path) && view.kind(node, &view.source_on(&mount, task.slot, node, "")) == Some(DataKind::Shared)
        };
        matches!(view.spec.mode, Mode::Replicated { .. })
            && !view.task.is_single_writer()
            && !view.may_leave_data()
            && (view.task.writable_mounts().any(|it| is_on_server(it) && is_database(&it.target))
                || view.data_targets().filter(|(mount, _)| mount.is_written).any(is_shared))
    }
}

impl DataView<'_> {
    /// Returns whether the tasks are servers of a known database, with files that are no cache.
    pub(crate) fn runs_database(&self) -> bool {
        let mounted = self.task.writable_mounts().map(|it| it.target.as_str());
        let mut paths = mounted.chain(self.image_volumes().into_iter().map(|(_, path)| path));
        !self.spec.mode.is_job() && paths.any(|path| self.task.container.has_database_at(path) && !self.is_cache(path))
    }
}
