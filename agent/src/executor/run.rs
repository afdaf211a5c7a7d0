//! An executor that runs tasks as containers of the engine.

mod calls;
mod covered_files;
mod hostnames;
mod image_volumes;
mod images;
mod namespaces;
mod one_off;
mod pre_start;
mod slow_start;
mod sources;
mod stop_signals;
mod task_logs;

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skep_engine::container::{ContainerConfig, ContainerError, Containers, NewContainer, RemoveRequest, StopRequest};
use skep_history::NodeHistory;
use skep_image::parse_reference;
use skep_image::registry::Registries;
use skep_network::NetworkError;
use skep_proto::model::confine;
use skep_proto::model::spec::STOP_GRACE_DEFAULT;
use skep_proto::model::{NodeDescription, TaskId};
use skep_proto::pb;
use skep_runtime::{ContainerId, ContainerStatus, Runtime, RuntimeError};
use tokio::sync::watch;
use tonic::transport::Channel;

use self::image_volumes::UnstartedTasks;
use self::stop_signals::{SIGKILL, StopSignals, repeat_when_handled};
use super::cluster_images::ImageExchange;
use super::container::{container_id, exited, pinned_or_own, recovered, spec, started, task_id};
use super::describe::{boot_word, describe_machine};
use super::image_copy::ImageReceiver;
use super::inventory::{Inventory, WriterPhase};
use super::kill_order;
use super::supervisor::{Supervisor, TaskSettings};
use super::volume_moves::VolumeMover;
use crate::network::NodeNetworks;
use crate::network::run::ConnectTaskError;
use crate::order::{Exited, FaultKind, Recovered, Started, TaskOrder};
use crate::sys::{ExecError, Executor};
use crate::task::RETRY_DELAY;

/// Exit code of a task whose real exit code is unknown. Docker uses the same code for its own
/// failures.
const CODE_UNKNOWN: i32 = 125;

/// Runs tasks as containers of the engine, so that they appear in `docker ps`, too. Reads the state
/// of these containers directly from the runtime.
#[derive(Debug)]
pub struct RuntimeExecutor {
    containers: Containers,
    runtime: Arc<Runtime>,
    registries: Registries,
    receiver: ImageReceiver,
    exchange: ImageExchange,
    hostname: String,
    supervisor: Supervisor,
    /// The advertised address, if it has belonged to this machine.
    own_address: Option<IpAddr>,
    networks: NodeNetworks,
    inventory: Inventory,
    mover: VolumeMover,
    unstarted: UnstartedTasks,
    signals: StopSignals,
    /// The images for which the registry has accepted the login of a service.
    proven_images: parking_lot::Mutex<std::collections::BTreeSet<(skep_proto::model::ServiceId, String)>>,
    history: Arc<NodeHistory>,
    backup_jobs: watch::Sender<pb::BackupJobs>,
}

impl RuntimeExecutor {
    /// Creates an executor. `hostname` replaces the machine's hostname in `{{.Node.Hostname}}`. The node
    /// reports when its machine does not have `own_address` any more.
    #[must_use]
    pub fn new(
        containers: Containers,
        registries: Registries,
        hostname: String,
        own_address: Option<IpAddr>,
        settings: TaskSettings,
    ) -> Self {
        let runtime = Arc::clone(containers.runtime());
        Self {
            receiver: ImageReceiver::new(runtime.images().clone()),
            exchange: ImageExchange::new(runtime.images().clone()),
            networks: settings.networks.clone(),
            history: Arc::clone(&settings.history),
            supervisor: Supervisor::new(containers.clone(), settings),
            inventory: Inventory::new(containers.clone()),
            mover: VolumeMover::new(containers.clone()),
            containers,
            runtime,
            registries,
            hostname,
            own_address,
            proven_images: Default::default(),
            unstarted: UnstartedTasks::default(),
            signals: StopSignals::default(),
            backup_jobs: watch::Sender::default(),
        }
    }

    /// Returns the number of the newest session, and its connection to the leader while it lasts. The
    /// channel closes when the executor is dropped.
    #[must_use]
    pub fn sessions(&self) -> super::Sessions {
        self.supervisor.manager.sessions()
    }

    /// Lets the moves of volumes use standbys.
    pub fn use_shortcut(&self, shortcut: Arc<dyn super::MoveShortcut>) {
        self.mover.shortcut.get_or_init(|| shortcut);
    }

    /// Returns the backup jobs and the standbys of this node. The value counts as changed once the leader has sent it.
    #[must_use]
    pub fn backup_jobs(&self) -> watch::Receiver<pb::BackupJobs> {
        self.backup_jobs.subscribe()
    }

    async fn create(&self, order: &TaskOrder) -> Result<(), ExecError> {
        let action = "expand the task's templates";
        let mut spec = spec(order, &self.hostname).map_err(|error| ExecError::of_task(action, error))?;
        self.pin_image(order, &mut spec);
        sources::check_respond(order, &self.hostname).await?;
        self.inventory.admit(order, &self.hostname).await?;
        self.networks.connect(order, &mut spec).await.map_err(connect_failed)?;
        let name = spec.name.clone();
        let mut config = ContainerConfig { spec, ..ContainerConfig::default() };
        self.supervisor.configure(&mut config, order, &self.hostname)?;
        self.add_kept_volumes(order, &mut config).await?;
        config.spec.oom_score_adj = kill_order::score(&order.template, &self.declared_paths(&config.spec.image));
        self.share_namespaces(&order.template.spec, &mut config.spec.namespaces)?;
        self.keep_hostname(order, &mut config.spec);
        let mut steps = pre_start::containers(order, &mut config, &self.hostname)
            .map_err(|error| ExecError::of_task(action, error))?;
        for image in steps.iter_mut().map(|step| &mut step.config.spec.image) {
            *image = pinned_or_own(self.runtime.images(), image).to_owned();
        }
        let choice = self.supervisor.settings.units.give_to(order, &self.runtime, &mut config.spec).await?;
        let request = NewContainer { name, id: Some(order.task.container_id()), config, is_transient: true };
        self.containers.create(request).await.map_err(|error| container_failed("create the container", error))?;
        drop(choice);
        self.create_steps(order.task, steps).await?;
        self.follow_logs(order, Vec::new());
        Ok(())
    }

    /// Makes a container use the exact image of its task, if this node has it.
    fn pin_image(&self, order: &TaskOrder, spec: &mut skep_runtime::ContainerSpec) {
        let content = &order.template.spec.container.image_digest;
        if !content.is_empty() && self.runtime.images().get(content).is_ok() {
            let digest = content.rsplit('@').next().unwrap_or_default();
            // Keep the tag in the image name, because Docker clients then show the name instead of
            // the digest.
            let name = parse_reference(&spec.image).map_or_else(|_| spec.image.clone(), |name| name.familiar());
            spec.image = format!("{name}@{digest}");
        }
    }

    async fn remove_container(&self, id: &ContainerId) -> Result<(), ExecError> {
        self.hold_log(id).await;
        let request = RemoveRequest { force: true, volumes: true };
        match self.containers.remove(id.as_str(), request).await {
            Ok(()) | Err(ContainerError::NotFound { .. }) => Ok(()),
            Err(error) => Err(container_failed("remove the container", error)),
        }
    }

    /// Returns the grace period in the spec of a task.
    fn own_grace(&self, task: TaskId) -> Duration {
        let container = self.containers.get(container_id(&self.runtime, task).as_str());
        container.ok().and_then(|container| container.config.stop_timeout).unwrap_or(STOP_GRACE_DEFAULT)
    }

    /// Kills a program after the grace period in its spec, unless it handles its signal and may have `longest`.
    async fn kill_unless_working(&self, task: TaskId, longest: Duration) -> Infallible {
        let (id, grace) = (container_id(&self.runtime, task), self.own_grace(task));
        if grace < longest {
            tokio::time::sleep(grace).await;
            if !self.runtime.handles_stop_signal(&id) {
                self.signals.shorten(task, grace);
                // The program may have ended just now. After another error, the longer time applies.
                let _ = self.runtime.signal(&id, SIGKILL).await;
            }
        }
        std::future::pending().await
    }

    /// Runs the pre-stop hooks of a task, and sends the stop signal to the task's program.
    async fn stop_program(
        &self,
        task: TaskId,
        hook_time: Duration,
        grace: Duration,
    ) -> Result<Option<Exited>, ExecError> {
        let id = container_id(&self.runtime, task);
        let is_running = self.runtime.inspect(&id).is_ok_and(|info| info.status == ContainerStatus::Running);
        if is_running {
            Box::pin(self.inventory.follow(task, WriterPhase::Stopping)).await;
            self.supervisor.before_stop(task, hook_time).await;
            self.signals.record(task, grace);
        }
        let had_handler = self.runtime.handles_stop_signal(&id);
        let stopped = tokio::select! {
            never = Box::pin(repeat_when_handled(&self.runtime, &id, had_handler)), if is_running => match never {},
            stopped = self.containers.stop(id.as_str(), StopRequest { signal: None, timeout: Some(grace) }) => stopped,
            never = Box::pin(self.kill_unless_working(task, grace)) => match never {},
        };
        self.supervisor.ended(task);
        let exit = match stopped {
            Ok(_) => self
                .runtime
                .inspect(&id)
                .ok()
                .and_then(|info| info.exit)
                .map(|exit| self.signals.explain(task, exited(exit))),
            Err(ContainerError::NotFound { .. }) => None,
            Err(error) => return Err(container_failed("stop the container", error)),
        };
        self.look_after_exit(task, exit.as_ref()).await;
        Ok(exit)
    }

    async fn look_after_exit(&self, task: TaskId, exit: Option<&Exited>) {
        let is_success = exit.is_some_and(|exit| exit.code == 0 && exit.error.is_none());
        Box::pin(self.inventory.follow(task, WriterPhase::Ended { is_success })).await;
        Box::pin(self.report_image_volumes(task)).await;
    }

    /// Waits for the end of a program.
    async fn exit(&self, task: TaskId) -> Exited {
        let exit = self.runtime.wait(&container_id(&self.runtime, task)).await.map_or_else(
            |error| Exited {
                code: CODE_UNKNOWN,
                oom: false,
                error: Some(skep_proto::chain::chain(&error).to_string()),
            },
            |exit| self.signals.explain(task, exited(exit)),
        );
        self.networks.close_ports(task);
        Box::pin(self.networks.withdraw_from_edge(task)).await;
        self.look_after_exit(task, Some(&exit)).await;
        if (1..128).contains(&exit.code) {
            Box::pin(self.return_project_files(task)).await;
        }
        self.with_cause_of_kill(task, Exited { error: self.supervisor.ended(task).or(exit.error), ..exit })
    }

    /// Names the node as the cause of a kill for the lack of memory, unless the task has reached its own limit.
    fn with_cause_of_kill(&self, task: TaskId, exit: Exited) -> Exited {
        match exit.oom.then(|| self.node_without_memory(&container_id(&self.runtime, task))) {
            Some(Some(cause)) => exit.killed_because(&cause),
            _ => exit,
        }
    }

    /// Returns the reason for a kill of a container that has not reached its own memory limit.
    fn node_without_memory(&self, id: &ContainerId) -> Option<String> {
        (!self.runtime.has_reached_memory_limit(id)).then(|| format!("node {} ran out of memory", self.hostname))
    }

    /// Stops a failed task whose program is still running. Returns only after the program has
    /// ended, because the managers must not replace a task that is still running.
    async fn fail(&self, task: TaskId, reason: String) -> Exited {
        let id = container_id(&self.runtime, task);
        if !self.runtime.inspect(&id).is_ok_and(|info| info.status == ContainerStatus::Running) {
            // The program has already exited, which the engine also reports as "unhealthy".
            return self.exit(task).await;
        }
        self.supervisor.note_failure(task, &reason);
        let grace = self.own_grace(task);
        self.networks.close_ports(task);
        while let Err(error) = self.stop_program(task, grace, grace).await {
            tracing::warn!(task.id = %task, error = %skep_proto::chain::chain(&error), "a failed task cannot be stopped; will try again");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Exited { error: Some(reason), ..self.exit(task).await }
    }
}

#[async_trait]
impl Executor for RuntimeExecutor {
    async fn describe(&self) -> Result<NodeDescription, ExecError> {
        let generic_resources = self.supervisor.settings.units.resources().to_vec();
        let (data_path_key, ipv6_addresses) = (self.networks.public_key().await, self.networks.ipv6_addresses().await);
        // A report counts as sent, so nothing may fail after it.
        let mut machine =
            describe_machine().map_err(|error| ExecError::of_node("read the resources of the machine", error))?;
        let ability = self.runtime.id_mapping_obstacle().unwrap_or(confine::FULL);
        machine.engine_labels.insert(confine::CONFINE_LABEL.to_owned(), ability.to_owned());
        machine.public_addresses = Some(self.networks.public_addresses().await);
        machine.boot = boot_word(&self.supervisor.settings.dir)
            .map_err(|error| ExecError::of_node("store the id of this boot", error))?;
        let data = self.inventory.report().await;
        let used_ranges = self.networks.used_ranges().await;
        Ok(NodeDescription { data_path_key, ipv6_addresses, generic_resources, data, used_ranges, ..machine })
    }

    fn take_data_orders(&self, page: &pb::Assignments) {
        if let Some(watched) = &page.watched_paths {
            self.inventory.watch_paths(watched.paths.clone());
        }
        if let Some(bound) = &page.bound_copies {
            self.inventory.bind(bound);
        }
        if page.volume_orders.is_some() {
            self.mover.orders.send_replace(page.volume_orders.clone());
        }
        if let Some(assigned) = &page.backup_jobs {
            self.backup_jobs.send_replace(assigned.clone());
        }
    }

    async fn data_changed(&self) {
        self.inventory.changed().await;
    }

    async fn fetch_image(&self, order: &TaskOrder) -> Result<(), ExecError> {
        self.prove_access(order).await?;
        self.fetch_all_images(order.task, order.template.spec.container.needed_images().collect()).await?;
        self.supervisor.fetch_files(order).await
    }

    async fn prepare(&self, order: &TaskOrder) -> Result<(), ExecError> {
        let creating = async {
            self.remove_containers(order.task).await?;
            self.create(order).await
        };
        creating.await.inspect_err(|_| drop(self.supervisor.ended(order.task)))?;
        self.inventory.report_on(order.task);
        Ok(())
    }

    async fn run_pre_start_steps(&self, task: TaskId) -> Result<(), ExecError> {
        Box::pin(self.take_image_volumes(task)).await?;
        Box::pin(self.follow_project(task)).await?;
        self.inventory.before_start(task).await?;
        let result = self.run_steps(task).await;
        if result.is_err() {
            Box::pin(self.return_project_files(task)).await;
        }
        result
    }

    async fn start(&self, task: TaskId) -> Result<Started, ExecError> {
        let id = container_id(&self.runtime, task);
        // After a restart of the daemon, the program may already have run. It must not run twice.
        if !self.runtime.inspect(&id).is_ok_and(|info| info.started_ms.is_some()) {
            Box::pin(self.supervisor.before_start(task)).await;
            self.inventory.before_start(task).await?;
            self.containers.start(id.as_str()).await.map_err(|error| container_failed("start the container", error))?;
            self.inventory.report_on(task);
        }
        let info = self.runtime.inspect(&id).map_err(|error| failed("start the container", error))?;
        self.unstarted.forget(task);
        Ok(started(&info))
    }

    async fn wait_until_ready(&self, task: TaskId) -> Result<(), Exited> {
        // A restarted daemon forwards connections to all running tasks, including tasks that are
        // not ready. So close this task's ports until the task is ready.
        self.networks.close_ports(task);
        Box::pin(self.report_image_volumes(task)).await;
        let ready = tokio::select! {
            biased;
            ready = self.supervisor.until_ready(task) => ready,
            exit = self.exit(task) => return Err(exit),
            never = Box::pin(self.report_slow_start(task)) => match never {},
        };
        match ready {
            Ok(()) => {
                if !Box::pin(self.networks.until_listening(task)).await {
                    return Err(self.exit(task).await);
                }
                if let Err(reason) = Box::pin(self.networks.until_serving_routes(task)).await {
                    return Err(self.fail(task, reason).await);
                }
                self.networks.open_ports(task).await;
                Box::pin(self.compare_named_volumes(task)).await;
                Ok(())
            }
            Err(reason) => Err(self.fail(task, reason).await),
        }
    }

    async fn wait(&self, task: TaskId) -> Exited {
        let reason = tokio::select! {
            biased;
            exit = self.exit(task) => return exit,
            reason = Box::pin(self.supervisor.until_unhealthy(task)) => reason,
        };
        Box::pin(self.fail(task, reason)).await
    }

    /// Stops a task and returns its exit code, or `None` if the container was never started.
    async fn stop(&self, task: TaskId, grace: Duration) -> Result<Option<Exited>, ExecError> {
        let own_grace = self.own_grace(task).min(grace);
        self.stop_steps(task, own_grace).await?;
        self.unstarted.forget(task);
        let hook_time = self.networks.drain(task, own_grace).await;
        let exit = self.stop_program(task, hook_time, grace).await?;
        // A container that was never started holds its addresses and generic resources, which the managers now give
        // to other tasks. It has no logs to keep.
        let id = container_id(&self.runtime, task);
        if self.runtime.inspect(&id).is_ok_and(|info| info.status == ContainerStatus::Created) {
            self.remove_container(&id).await?;
        }
        Ok(exit)
    }

    async fn remove(&self, task: TaskId) -> Result<(), ExecError> {
        self.networks.close_ports(task);
        self.remove_containers(task).await?;
        self.unstarted.forget(task);
        self.inventory.forget(task);
        self.signals.forget(task);
        self.remove_kept_logs(task).await?;
        self.supervisor.remove(task)
    }

    async fn free_disk_space(&self) {
        let ended = self.runtime.list().into_iter().filter(|info| info.status == ContainerStatus::Exited);
        let tasks: Vec<TaskId> = ended.filter_map(|info| task_id(&info)).collect();
        for task in tasks {
            match self.containers.delete_writable_layer(container_id(&self.runtime, task).as_str()).await {
                Ok(true) => {
                    tracing::warn!(task.id = %task, "the disk is almost full; deleted the files of an ended task")
                }
                Ok(false) | Err(ContainerError::NotFound { .. }) => {}
                Err(error) => tracing::warn!(task.id = %task, %error, "the files of an ended task cannot be deleted"),
            }
        }
    }

    async fn serve_session(&self, channel: Channel) {
        tokio::select! {
            never = self.networks.serve_attachments(channel.clone()) => match never {},
            never = Box::pin(self.networks.serve_routes(channel.clone())) => match never {},
            never = super::load::report(&self.runtime, &self.inventory, &self.networks, (self.own_address, &self.history), channel.clone()) => match never {},
            never = Box::pin(super::needed_images::follow(self.runtime.images(), &self.receiver, &self.supervisor.manager, channel.clone())) => match never {},
            never = Box::pin(self.exchange.sweep_regularly(channel.clone())) => match never {},
            never = self.mover.serve(channel.clone()) => match never {},
            never = self.supervisor.manager.serve(channel) => match never {},
        }
    }

    fn use_view(&self, view: watch::Receiver<crate::AgentView>) {
        self.inventory.expect_reports();
        self.exchange.use_view(view.clone());
        self.mover.use_view(view);
    }

    fn update_networks(&self, page: pb::NetworkUpdate) {
        self.networks.receive(page);
    }

    fn network_digests(&self) -> skep_proto::model::digest::PartDigests {
        self.networks.digests()
    }

    fn keep_contact(&self, contact: Duration) -> Result<(), ExecError> {
        self.runtime.refresh_watchdog(contact).map_err(|error| failed("store the last contact with the leader", error))
    }

    fn last_contact(&self) -> Option<Duration> {
        self.runtime.watchdog_refreshed_at()
    }

    async fn recover(&self) -> Result<Vec<(TaskId, Recovered)>, ExecError> {
        self.supervisor.recover();
        self.remove_abandoned_steps().await;
        self.remove_abandoned_one_offs();
        self.keep_earlier_volumes().await;
        let all = self.runtime.list().into_iter().filter_map(|info| Some((task_id(&info)?, recovered(info))));
        let complete = |(task, found)| match self.supervisor.complete(task, found) {
            Recovered::Exited(exit) => (task, Recovered::Exited(self.with_cause_of_kill(task, exit))),
            other => (task, other),
        };
        let mut all: Vec<_> = all.map(complete).collect();
        let running = all.iter().filter(|(_, found)| matches!(found, Recovered::Running(_) | Recovered::Starting(_)));
        self.networks.restore(running.map(|(task, _)| *task).collect()).await;
        for (task, found) in all.iter().filter(|(_, found)| !matches!(found, Recovered::Exited(_))) {
            if let Ok(container) = self.containers.get(container_id(&self.runtime, *task).as_str()) {
                self.inventory.adopt(*task, &container.config, *found != Recovered::Created);
            }
        }
        let mut lost = self.tasks_with_kept_logs();
        lost.retain(|task| all.iter().all(|(other, _)| other != task));
        all.extend(lost.into_iter().map(|task| (task, Recovered::OnlyLog)));
        Ok(all)
    }

    async fn recover_volumes(&self, started: &[TaskOrder]) {
        started.iter().for_each(|order| self.follow_logs(order, self.kept_logs(order.task)));
        self.keep_lost_volumes(started).await;
        self.keep_earlier_mounts(started).await;
    }

    fn recover_hostnames(&self, executed: &[TaskOrder]) {
        self.record_earlier_hostnames(executed);
    }

    async fn measure(&self, probe: &pb::UsageProbe) -> Option<pb::TaskUsage> {
        super::usage::measure(&self.runtime, probe).await
    }
}

fn connect_failed(error: ConnectTaskError) -> ExecError {
    let kind = if matches!(error, ConnectTaskError::NoAddress(_)) { FaultKind::Temporary } else { FaultKind::Node };
    ExecError { action: "connect the task to its networks", kind, source: Box::new(error) }
}

/// Converts an error of the engine.
fn container_failed(action: &'static str, error: ContainerError) -> ExecError {
    match error {
        ContainerError::Runtime(error) => failed(action, error),
        ContainerError::Invalid { .. } => ExecError::of_task(action, error),
        _ => ExecError::of_node(action, error),
    }
}

/// Converts an error of the runtime.
fn failed(action: &'static str, error: RuntimeError) -> ExecError {
    ExecError { action, kind: fault_kind(&error), source: Box::new(error) }
}

/// Classifies a runtime error as a task fault, a node fault or a temporary fault. A failed fork is
/// temporary, and so is an address of a task that has ended and is not yet cleaned up. All
/// other errors caused by the machine are node faults: the task may succeed on another node.
fn fault_kind(error: &RuntimeError) -> FaultKind {
    match error {
        RuntimeError::NoCommand { .. }
        | RuntimeError::UnknownSignal { .. }
        | RuntimeError::Capability { .. }
        | RuntimeError::Execute { .. } => FaultKind::Task,
        RuntimeError::Spawn { .. } | RuntimeError::Network(NetworkError::AddressInUse { .. }) => FaultKind::Temporary,
        _ => FaultKind::Node,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use skep_runtime::ContainerId;

    use super::*;

    #[test]
    fn failed_fork_is_a_temporary_error() {
        let id = ContainerId::new("a").unwrap();
        let execute = RuntimeError::Execute { id: id.clone(), reason: "not found".into(), code: 127 };
        assert_eq!(failed("start", execute).kind, FaultKind::Task);
        let spawn = RuntimeError::Spawn { id: id.clone(), source: io::Error::other("again") };
        assert_eq!(failed("create", spawn).kind, FaultKind::Temporary);
        assert_eq!(failed("stop", RuntimeError::NotFound { id }).kind, FaultKind::Node);
    }

    #[test]
    fn failure_reason_contains_all_causes() {
        let id = ContainerId::new("a").unwrap();
        let error = failed("create", RuntimeError::Spawn { id, source: io::Error::other("no memory") });
        assert_eq!(error.fault().reason, "start the shim of container a: no memory");
    }
}
