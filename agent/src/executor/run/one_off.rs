//! Creates one-off containers, which run one command with the settings of a service.
//!
//! The container lives only while the leader's call is open. The
//! user attaches to the container and starts it through tunnels. The container has no task
//! labels, so the agent, the load balancer and proxies ignore it.

#![expect(clippy::disallowed_methods, reason = "driver: the next daemon finishes a removal that is cut off")]

use std::error::Error;
use std::sync::Arc;

use skep_engine::container::{
    ClusterNetworks, ContainerConfig, ContainerError, Containers, HealthCheck, HealthTest, LogChoice, NewContainer,
    RemoveRequest, StopRequest, WaitCondition,
};
use skep_engine::network::NetworkRequest;
use skep_proto::chain::chain;
use skep_proto::model::network::overlays;
use skep_proto::model::one_off::{ONE_OFF_LABEL, attachment_id, of_container};
use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::model::{NodeId, TaskId};
use skep_proto::pb;
use skep_runtime::container::StdinMode;
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::image_volumes::UnstartedTasks;
use super::{RuntimeExecutor, sources};
use crate::executor::container::spec;
use crate::executor::inventory::{Inventory, WriterPhase};
use crate::executor::supervisor::mount_user;
use crate::executor::task_dir::TaskDir;
use crate::network::NodeNetworks;
use crate::order::TaskOrder;
use crate::sys::Executor;
use crate::task_container::LABEL_PREFIX;

type PrepareResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The files, images and addresses of a one-off container. Dropping the value releases them.
struct OneOffResources {
    task: TaskId,
    dir: TaskDir,
    containers: Containers,
    networks: NodeNetworks,
    inventory: Inventory,
    unstarted: UnstartedTasks,
}

impl Drop for OneOffResources {
    fn drop(&mut self) {
        self.networks.release_attachments(&attachment_id(self.task));
        self.inventory.forget(self.task);
        self.unstarted.forget(self.task);
        self.containers.runtime().images().unpin(&mount_user(self.task));
        if let Err(error) = self.dir.remove() {
            tracing::warn!(task.id = %self.task, %error, "the files of a one-off container cannot be removed");
        }
    }
}

impl OneOffResources {
    /// Creates the container, and keeps it until its program ends or the call does.
    async fn hold(self, container: NewContainer, told: oneshot::Sender<Result<(), String>>, call: CancellationToken) {
        let created = self.containers.create(container).await;
        self.dir.detach_files();
        let ended = match created.and_then(|created| self.containers.wait(&created.id, WaitCondition::NextExit)) {
            Ok(ended) => ended,
            Err(error) => return drop(told.send(Err(chain(&error).to_string()))),
        };
        drop(told.send(Ok(())));
        tokio::select! {
            exit = ended => {
                let is_success = exit.code == 0 && exit.error.is_empty();
                self.inventory.follow(self.task, WriterPhase::Ended { is_success }).await;
            }
            () = call.cancelled() => self.remove().await,
        }
    }

    /// Stops the program with the signal and the grace period of its service, and removes the container.
    async fn remove(self) {
        let id = self.task.container_id();
        // The removal kills a program that could not be stopped.
        let _ = self.containers.stop(&id, StopRequest::default()).await;
        match self.containers.remove(&id, RemoveRequest { force: true, volumes: true }).await {
            Ok(()) | Err(ContainerError::NotFound { .. } | ContainerError::Removing { .. }) => {}
            Err(error) => tracing::warn!(container.id = id, %error, "a one-off container cannot be removed"),
        }
    }
}

impl RuntimeExecutor {
    /// Creates a one-off container, and keeps it until the result is dropped.
    ///
    /// # Errors
    /// A sentence for the user.
    pub async fn hold_one_off(&self, order: pb::OneOffOrder) -> Result<DropGuard, String> {
        let prepared = Box::pin(self.prepare_one_off(order)).await;
        let (resources, container) = prepared.map_err(|error| chain(&*error).to_string())?;
        let ((told, created), call) = (oneshot::channel(), CancellationToken::new());
        // The removal of the container must outlive the call.
        tokio::spawn(resources.hold(container, told, call.clone()));
        let guard = call.drop_guard();
        created.await.map_err(|error| error.to_string())?.map(|()| guard)
    }

    /// Begins to remove the one-off containers whose calls have ended with the previous daemon.
    pub(super) fn remove_abandoned_one_offs(&self) {
        for info in self.runtime.list() {
            if let Some(task) = of_container(info.id.as_str(), &info.spec.labels) {
                tokio::spawn(self.resources_of(task).remove());
            }
        }
    }

    fn resources_of(&self, task: TaskId) -> OneOffResources {
        OneOffResources {
            task,
            dir: self.supervisor.dir(task),
            containers: self.containers.clone(),
            networks: self.networks.clone(),
            inventory: self.inventory.clone(),
            unstarted: self.unstarted.clone(),
        }
    }

    async fn prepare_one_off(&self, message: pb::OneOffOrder) -> PrepareResult<(OneOffResources, NewContainer)> {
        let order = TaskOrder {
            task: TaskId::from_bytes(&message.task)?,
            slot: message.slot,
            node: NodeId::from_bytes(&message.node)?,
            template: Arc::new(message.template.unwrap_or_default().try_into()?),
            named_after: None,
        };
        let resources = self.resources_of(order.task);
        self.fetch_image(&order).await?;
        sources::check_respond(&order, &self.hostname).await?;
        self.inventory.admit(&order, &self.hostname).await?;
        self.inventory.before_start(order.task).await?;

        let mut config = ContainerConfig { spec: spec(&order, &self.hostname)?, ..ContainerConfig::default() };
        config.spec.name = format!("{}.run.{}", order.template.service_name, order.task);
        // The task labels stay until they have found the kept volumes of the slot.
        config.spec.labels.retain(|key, _| key.starts_with(LABEL_PREFIX));
        config.spec.labels.insert(ONE_OFF_LABEL.to_owned(), order.task.to_string());
        self.pin_image(&order, &mut config.spec);
        self.connect_one_off(&order, &mut config).await?;
        self.supervisor.configure(&mut config, &order, &self.hostname)?;
        self.add_kept_volumes(&order, &mut config).await?;
        self.share_namespaces(&order.template.spec, &mut config.spec.namespaces)?;
        config.spec.labels.retain(|key, _| key == ONE_OFF_LABEL);
        if let Some(stack) = stack_of(&order.template.service_labels) {
            config.spec.labels.insert(NAMESPACE_LABEL.to_owned(), stack.to_owned());
        }
        set_command(&mut config, message.request.unwrap_or_default());
        let name = config.spec.name.clone();
        Ok((resources, NewContainer { name, id: Some(order.task.container_id()), config, is_transient: true }))
    }

    /// Adds the networks of the service. The container has only its own name on them.
    async fn connect_one_off(&self, order: &TaskOrder, config: &mut ContainerConfig) -> PrepareResult<()> {
        let networks: Vec<String> = overlays(&order.template.spec.networks).map(|id| id.to_string()).collect();
        if networks.is_empty() {
            self.networks.connect(order, &mut config.spec).await?;
        }
        for network in networks {
            let request = NetworkRequest::named(&network);
            let endpoint = self.networks.attach(&attachment_id(order.task), &config.spec.name, &request).await?;
            config.spec.endpoints.push(endpoint.ok_or("a network of the service was removed")?);
        }
        Ok(())
    }
}

/// Replaces the program of the service with the user's command.
fn set_command(config: &mut ContainerConfig, request: pb::OneOffRequest) {
    config.auto_remove = true;
    config.health = Some(HealthCheck { test: HealthTest::None, ..HealthCheck::default() });
    // The output can be a database dump, which must reach neither the disk nor a log server.
    config.log = Some(LogChoice { driver: "none".to_owned(), options: [].into() });
    let spec = &mut config.spec;
    // With the hostname of the service, a client would connect to its own container.
    spec.hostname = None;
    spec.args = request.args;
    spec.env.extend(request.env);
    spec.terminal = request.tty;
    spec.stdin = if request.stdin { StdinMode::Once } else { StdinMode::Null };
    if let Some(program) = request.entrypoint {
        spec.entrypoint = vec![program];
    }
    if !request.user.is_empty() {
        spec.user = Some(request.user);
    }
    if !request.dir.is_empty() {
        spec.workdir = Some(request.dir);
    }
}
