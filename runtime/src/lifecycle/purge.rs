//! Removes everything that the runtime has created on this machine.

use std::fs;
use std::sync::Arc;

use skep_common::task::blocking;

use super::kept_logs::kept_logs_dir;
use super::runtime::Runtime;
use super::{RuntimeError, adopt, devices, end, host_setup, json_log_dir};
use crate::cgroup::device_access::own_rules_parent;
use crate::shim::state::containers_dir;
use crate::{cgroup, watchdog};

impl Runtime {
    /// Removes everything that the runtime created on this machine: all containers, the cgroup
    /// parent, the directories, the bridge and the nftables table.
    ///
    /// # Errors
    /// Returns the first error, but still removes all other parts.
    pub async fn purge(self: &Arc<Self>) -> Result<(), RuntimeError> {
        let mut result = Ok(());
        for container in self.registry.all() {
            result = result.and(self.remove(&container.id).await);
        }
        let runtime = Arc::clone(self);
        result.and(blocking(move || runtime.purge_machine(false)).await)
    }

    /// If no container exists, removes the parent cgroup, the directories, the bridge and the
    /// nftables table. The runtime creates these again for the next container. The JSON logs of
    /// home directories stay.
    ///
    /// # Errors
    /// Returns the first error, but still removes all other parts.
    pub async fn purge_unused(self: &Arc<Self>) -> Result<(), RuntimeError> {
        let runtime = Arc::clone(self);
        blocking(move || runtime.purge_machine(true)).await
    }

    fn purge_machine(&self, keeps_logs: bool) -> Result<(), RuntimeError> {
        // The lock prevents a race with `create`, which registers its container before it takes the
        // lock. So either this function sees the new container and stops, or `create` runs
        // afterwards and prepares the machine again.
        let mut prepared = self.prepared.lock();
        if !self.registry.is_empty() {
            return Ok(());
        }
        *prepared = None;
        self.fork_server.close();
        self.container_names.keeper.iter().for_each(crate::keeper::Keeper::stop);
        let results = [
            self.backend.remove_all(),
            self.remove_cgroup_parent(),
            self.remove_data_dirs(keeps_logs),
            end::remove_dir(&containers_dir(&self.config.run_dir)),
            end::remove_dir(&kept_logs_dir(&self.config.data_dir)),
            end::remove_dir(&end::trash_dir(&self.config.data_dir)),
            end::remove_dir(&host_setup::base_layer(&self.config.data_dir)),
            end::remove_dir(&host_setup::step_base_layer(&self.config.data_dir)),
        ];
        let _ = fs::remove_file(watchdog::refresh_file::file_path(&self.config.run_dir));
        // Ignore errors. Removal fails if the caller still has files in the directory, and those
        // must stay.
        let _ = fs::remove_dir(&self.config.run_dir);
        results.into_iter().collect()
    }

    fn remove_data_dirs(&self, keeps_logs: bool) -> Result<(), RuntimeError> {
        let parent = containers_dir(&self.config.data_dir);
        let dirs = adopt::names(&parent).into_iter().map(|name| parent.join(name));
        let (kept, unused): (Vec<_>, Vec<_>) = dirs.partition(|dir| keeps_logs && json_log_dir::is_in_use(dir));
        if kept.is_empty() { end::remove_dir(&parent) } else { unused.iter().try_for_each(|dir| end::remove_dir(dir)) }
    }

    /// Removes the cgroup parent, unless it has containers of another daemon. Must be called after
    /// all containers of this daemon were removed.
    fn remove_cgroup_parent(&self) -> Result<(), RuntimeError> {
        let parents = cgroup::parents(&self.hierarchies, &self.config.cgroup_parent);
        if cgroup::children(&devices::all_parents(self)).iter().any(|name| adopt::belongs_to_other_daemon(self, name)) {
            return Ok(());
        }
        let mounts = self.mounts();
        let removed = match own_rules_parent(&parents) {
            Some((position, parent)) => cgroup::remove_parent(&[parent], &mounts[position..=position]),
            None => Ok(()),
        };
        let removed = removed.and(cgroup::remove(&self.build_groups()));
        removed.and(cgroup::remove_parent(&parents, &mounts)).map_err(RuntimeError::Cgroup)
    }
}
