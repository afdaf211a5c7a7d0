//! Recovers the existing containers after a daemon restart.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use skep_common::task::blocking;
use skep_runtime::{ContainerId, ContainerInfo, ContainerStatus};

use super::engine::Engine;
use super::instance::{Container, Run, RunStage};
use super::record_files::{FoundRecords, StoredContainer, StoredState};
use crate::container::lifecycle::{Lifecycle, NextStep};
use crate::container::record::{RECORD_VERSION, Record};
use crate::container::{ContainerConfig, ContainerError, HealthStatus, RestartPolicy, defaults};

/// Maximum number of existing containers that are restored in parallel. Restoring a container
/// mostly waits for the disk.
const ADOPTIONS_MAX: usize = 16;

impl Engine {
    /// Reads all container records, and adopts the runs of the previous daemon. Starts containers
    /// according to their restart policies.
    pub(super) async fn recover(self: &Arc<Self>) -> Result<(), ContainerError> {
        let records = self.records.clone();
        let FoundRecords { containers, removing, leftovers, is_first } = blocking(move || records.load()).await?;
        let mut runs: BTreeMap<String, ContainerInfo> =
            self.machine.list().into_iter().map(|run| (run.id.to_string(), run)).collect();
        let (containers, unfinished): (Vec<_>, Vec<_>) = containers
            .into_iter()
            .partition(|stored| is_complete(&stored.record, runs.contains_key(&stored.record.id)));
        for stored in removing.into_iter().chain(unfinished) {
            let run = runs.remove(&stored.record.id);
            self.finish_removal(stored, run).await;
        }
        let mut all: Vec<_> = containers
            .into_iter()
            .map(|stored| {
                let run = runs.remove(&stored.record.id);
                (stored, run)
            })
            .collect();
        // The remaining runs have no record, because an older version of the daemon started them
        // without the engine.
        all.extend(runs.into_values().map(|run| {
            let stored = StoredContainer { record: record_of(&run), state: StoredState::default() };
            (stored, Some(run))
        }));
        let adopting = stream::iter(all).map(|(stored, run)| self.adopt(stored, run, is_first));
        let adopted: Vec<_> = adopting.buffer_unordered(ADOPTIONS_MAX).collect().await;
        for (id, volumes) in leftovers {
            self.remove_leftover(&id, volumes).await;
        }
        self.machine.remove_unneeded_logs();
        self.machine.unmount_unused_volumes().await;
        // Write a marker that tells later daemons that a daemon has already run since boot. They
        // need to know this, because only the first daemon after a reboot may start stopped
        // containers.
        self.records.mark_opened()?;
        for (container, next) in adopted.into_iter().flatten() {
            match next {
                NextStep::AwaitExit => {
                    self.follow_run(&container);
                    self.start_checks(&container);
                }
                NextStep::StartAfter(delay) => self.restart_later(&container, delay),
                NextStep::Rest | NextStep::StartByCall => {}
            }
        }
        Ok(())
    }

    /// Restores a container in memory from its stored data and its run. Returns the container and
    /// the next step for it.
    async fn adopt(
        &self,
        stored: StoredContainer,
        run: Option<ContainerInfo>,
        is_first: bool,
    ) -> Option<(Arc<Container>, NextStep)> {
        let StoredContainer { mut record, mut state } = stored;
        let id = ContainerId::new(record.id.clone()).ok()?;
        self.docker_paths.adopt(&record);
        let before = state.lifecycle.clone();
        if record.is_transient {
            state.lifecycle = transient_lifecycle(run.as_ref(), record.config.auto_remove);
        }
        let next = state.lifecycle.recover(run.as_ref(), is_first, record.config.restart, self.now_ns());
        match &mut state.health {
            Some(health) if next == NextStep::AwaitExit => health.forget_runs_before(state.lifecycle.started_ns),
            Some(health) => health.status = HealthStatus::Unhealthy,
            None => {}
        }
        self.reserve_again(&id, &mut record, next == NextStep::AwaitExit).await;
        for endpoint in run.iter().filter(|_| next == NextStep::AwaitExit).flat_map(|run| &run.endpoints) {
            let is_local = self.networks.resolve(&endpoint.network().id, Some(id.as_str())).is_ok();
            if !is_local && endpoint.network().has_names() && record.config.networks.is_some() {
                self.attachments.remember(id.as_str(), endpoint.network().clone());
            }
        }
        let home = self.home_of(&record, &id);
        let container = Container::new(id, record, state, home);
        container.current().run = self.adopted_run(run, next);
        if next != NextStep::AwaitExit {
            self.tidy_up(&container, &before).await;
        }
        self.index.lock().insert(container.id.as_str(), Arc::clone(&container));
        Some((container, next))
    }

    fn home_of(&self, record: &Record, id: &ContainerId) -> PathBuf {
        let second = self.records.transient_home(&record.id);
        match record.is_transient {
            true if second.exists() => second,
            // Only an adopted container that had no stored record has `spec.home` set.
            true => record.config.spec.home.clone().unwrap_or_else(|| self.machine.temporary_home(id)),
            false => self.records.durable_home(&record.id),
        }
    }

    fn adopted_run(&self, run: Option<ContainerInfo>, next: NextStep) -> Run {
        let Some(run) = run else { return Run::default() };
        let stage = match run.status {
            _ if next == NextStep::AwaitExit => RunStage::Running,
            ContainerStatus::Created => RunStage::Prepared,
            _ => RunStage::Ended,
        };
        Run {
            stage,
            number: 0,
            pid: run.pid.unwrap_or_default(),
            address: run.address,
            endpoints: run.endpoints,
            ports: run.ports,
            checks: self.stop.child_token(),
        }
    }

    /// Reserves the name, the image and the volumes of a container again. The previous daemon had
    /// these reservations only in memory.
    async fn reserve_again(&self, id: &ContainerId, record: &mut Record, is_running: bool) {
        let reserved = self.index.lock().reserve_name(&record.name, id.as_str());
        if let Err(error) = reserved {
            tracing::warn!(container.id = %id, %error, "a container loses its name; its id is now its name");
            record.name = id.to_string();
            let _ = self.index.lock().reserve_name(&record.name, id.as_str());
        }
        self.keep_image(record, is_running).await;
        if record.config.volumes.is_empty() {
            return;
        }
        match self.machine.reserve_volumes(id.as_str(), record.config.volumes.clone()).await {
            Ok(volumes) => record.volume_dirs = volumes.into_iter().map(|volume| volume.path).collect(),
            Err(error) => tracing::warn!(container.id = %id, %error, "a volume of a container cannot be used"),
        }
        if is_running {
            self.machine.adopt_volumes(id.as_str(), &record.volume_names());
        }
    }

    /// Stores the lifecycle of a durable container if it differs from `before`. Cleans up leftovers
    /// from the container's last run.
    async fn tidy_up(&self, container: &Container, before: &Lifecycle) {
        let (lifecycle, has_old_run) = {
            let current = container.current();
            (current.lifecycle.clone(), current.run.stage != RunStage::None && !current.record.is_transient)
        };
        if lifecycle != *before {
            self.save_lifecycle(container, &lifecycle).await;
        }
        if has_old_run && let Err(error) = self.remove_run(container).await {
            tracing::warn!(container.id = %container.id, %error, "the parts of an ended run cannot be removed; the next start tries again");
        }
    }

    /// Removes a transient container whose removal or creation was interrupted.
    async fn finish_removal(&self, stored: StoredContainer, run: Option<ContainerInfo>) {
        let Ok(id) = ContainerId::new(stored.record.id.clone()) else { return };
        let home = self.home_of(&stored.record, &id);
        let container = Container::new(id.clone(), stored.record, stored.state, home);
        container.current().run = self.adopted_run(run, NextStep::Rest);
        if let Err(error) = self.remove_parts(&container, true).await {
            tracing::warn!(container.id = %id, %error, "the removal of a container cannot be completed; the next daemon tries again");
        }
    }

    /// Removes the files and volumes that a transient container has left behind after a reboot.
    async fn remove_leftover(&self, id: &str, volumes: Vec<String>) {
        if !volumes.is_empty() {
            self.machine.keep_lost_volumes(id, volumes.clone()).await;
            self.machine.release_volumes(id, volumes).await;
        }
        if let Err(error) = self.machine.discard(self.records.transient_dir(id)).await {
            tracing::warn!(container.id = %id, %error, "the files of a lost container cannot be removed");
        }
    }
}

/// Returns `false` if the container's creation was interrupted. `has_run` says whether the
/// container exists in the runtime. Only swarm tasks (transient, without `auto_remove`) are
/// checked. Their creation includes creating the run, so a missing run means that the creation did
/// not finish.
fn is_complete(record: &Record, has_run: bool) -> bool {
    has_run || !record.is_transient || record.config.auto_remove
}

/// Computes a transient container's lifecycle from the runtime's information. An exited container
/// with `auto_remove` is reported as still running. As a result, the daemon later handles the exit
/// in the normal way, which removes the container.
fn transient_lifecycle(run: Option<&ContainerInfo>, auto_remove: bool) -> Lifecycle {
    let mut lifecycle = Lifecycle::default();
    let Some(run) = run.filter(|run| run.status != ContainerStatus::Created) else { return lifecycle };
    lifecycle.started(run.started_ms.unwrap_or(0).saturating_mul(1_000_000), true);
    if let Some(exit) = run.exit.as_ref().filter(|_| !auto_remove) {
        lifecycle.exited(exit, RestartPolicy::No);
    }
    lifecycle
}

/// Returns a new record for a run that has no stored record.
fn record_of(run: &ContainerInfo) -> Record {
    let id = run.id.to_string();
    let config = ContainerConfig { spec: run.spec.as_ref().clone(), ..ContainerConfig::default() };
    Record {
        version: RECORD_VERSION,
        name: if run.spec.name.is_empty() { id.clone() } else { run.spec.name.clone() },
        id,
        image_id: run.image_id.clone(),
        command: run.command.clone(),
        stop_signal: defaults::signal_number(run.spec.stop_signal.as_deref().unwrap_or("SIGTERM"))
            .unwrap_or(libc::SIGTERM),
        created_ns: run.created_ms.saturating_mul(1_000_000),
        is_transient: true,
        config: Arc::new(config),
        ..Record::default()
    }
}
