//! Runs the pre-start steps of a task.
//!
//! Each step runs in its own container, which shares the network and mounts of the task's
//! container. The executor creates all step containers while it prepares the task, because the
//! secrets are mounted on the host only at that time. The executor reads the task's progress from
//! the states of these containers. So a restarted daemon continues with the right step, and never
//! runs a step twice.

use std::time::Duration;

use skep_engine::container::{ContainerConfig, ContainerError, HealthCheck, HealthTest, NewContainer, StopRequest};
use skep_proto::chain::chain;
use skep_proto::model::container::PRE_START_STEPS_MAX;
use skep_proto::model::template::TemplateError;
use skep_proto::model::{PreStartStep, TaskId};
use skep_runtime::container::{NamespaceMode, NetworkMode, StdinMode};
use skep_runtime::logs::LogQuery;
use skep_runtime::{ContainerId, ContainerInfo, ContainerStatus};

use super::{RuntimeExecutor, container_failed};
use crate::executor::container::STEPS_LABEL;
use crate::executor::container::container_id;
use crate::executor::supervisor::with_output;
use crate::executor::template::expand;
use crate::order::TaskOrder;
use crate::sys::ExecError;
use crate::task_container::existing_or_first;

/// Returns the ids that the container of a pre-start step can have: the current format, and that of
/// release d8809833. The current id differs from the id of the task's container only in the first two
/// digits, which the engine relies on after a reboot.
fn step_ids(task: TaskId, number: usize) -> [String; 2] {
    let bits = task.bits();
    [format!("{:032x}{bits:032x}", bits ^ ((number as u128) << 120)), format!("pre-{number}-{task}")]
}

/// Returns the task that owns a pre-start container, and the number of the step.
pub(super) fn step_of(id: &ContainerId) -> Option<(TaskId, usize)> {
    let task = match id.as_str().rsplit_once('-') {
        Some((_, task)) => task.parse().ok()?,
        None => TaskId::new(u128::from_str_radix(id.as_str().get(32..)?, 16).ok()?),
    };
    let is_step = |number: &usize| step_ids(task, *number).iter().any(|text| text == id.as_str());
    Some((task, (1..=PRE_START_STEPS_MAX).find(is_step)?))
}

/// Returns the task that owns a pre-start container.
pub(super) fn task_of_step(id: &ContainerId) -> Option<TaskId> {
    step_of(id).map(|(task, _)| task)
}

fn step_count(info: &ContainerInfo) -> usize {
    info.spec.labels.get(STEPS_LABEL).and_then(|text| text.parse().ok()).unwrap_or(0).min(PRE_START_STEPS_MAX)
}

/// Returns one container for each pre-start step of a task. Also stores the number of steps in a
/// label on `own`, the task's main container.
pub(super) fn containers(
    order: &TaskOrder,
    own: &mut ContainerConfig,
    hostname: &str,
) -> Result<Vec<NewContainer>, TemplateError> {
    let steps = &order.template.spec.container.pre_start;
    own.spec.labels.remove(STEPS_LABEL);
    let all = steps.iter().zip(1..).map(|step| container(order, own, step, hostname)).collect();
    if !steps.is_empty() {
        own.spec.labels.insert(STEPS_LABEL.to_owned(), steps.len().to_string());
    }
    all
}

fn container(
    order: &TaskOrder,
    own: &ContainerConfig,
    (step, number): (&PreStartStep, usize),
    hostname: &str,
) -> Result<NewContainer, TemplateError> {
    let wanted = order.template.spec.container.of_step(step);
    let main = ContainerId::new(order.task.container_id()).expect("the id has only digits and letters");
    let mut config = ContainerConfig {
        volumes: Vec::new(),
        volumes_from: vec![main.to_string()],
        health: Some(HealthCheck { test: HealthTest::None, ..HealthCheck::default() }),
        ..own.clone()
    };
    let spec = &mut config.spec;
    spec.name = format!("{}.pre-start-{number}", spec.name);
    if !step.image.is_empty() {
        spec.image = wanted.image;
    }
    (spec.entrypoint, spec.args, spec.groups) = (wanted.command, wanted.args, wanted.groups);
    [spec.user, spec.workdir] = [wanted.user, wanted.dir].map(|text| Some(text).filter(|text| !text.is_empty()));
    (spec.privileged, spec.terminal, spec.stdin) = (wanted.privileges.privileged, false, StdinMode::Null);
    for variable in &step.hook.env {
        spec.env.push(expand(variable, order, hostname)?);
    }
    // Drop the user's labels, so that a label-based proxy does not route requests to the step.
    spec.labels.retain(|key, _| key.starts_with("com.docker."));
    // Clear the network settings: the step shares the network of the task's container.
    (spec.endpoints, spec.ports, spec.hosts) = Default::default();
    (spec.dns, spec.dns_search, spec.dns_options) = Default::default();
    // By sharing the IPC namespace, the step also gets the SELinux labels of the task's files.
    (spec.sysctls, spec.relabel) = Default::default();
    if spec.namespaces.ipc == NamespaceMode::Own {
        spec.namespaces.ipc = NamespaceMode::Container(main.clone());
    }
    spec.namespaces.network = NetworkMode::Container(main);
    let (name, [id, _]) = (spec.name.clone(), step_ids(order.task, number));
    Ok(NewContainer { name, id: Some(id), config, is_transient: true })
}

impl RuntimeExecutor {
    fn step_id(&self, task: TaskId, number: usize) -> ContainerId {
        existing_or_first(&self.runtime, step_ids(task, number))
    }

    /// Returns the ids of a task's existing pre-start containers, in step order.
    pub(super) fn steps(&self, task: TaskId) -> Vec<ContainerId> {
        let ids = (1..=PRE_START_STEPS_MAX).map(|number| self.step_id(task, number));
        ids.filter(|id| self.runtime.inspect(id).is_ok()).collect()
    }

    /// Creates the pre-start containers. On error, removes all containers of the task.
    pub(super) async fn create_steps(&self, task: TaskId, steps: Vec<NewContainer>) -> Result<(), ExecError> {
        for (step, number) in steps.into_iter().zip(1_usize..) {
            if let Err(error) = self.containers.create(step).await {
                self.remove_containers(task).await?;
                let error = container_failed("create the container of a pre-start step", error);
                let source = format!("pre-start step {number} cannot run: {}", error.fault().reason).into();
                return Err(ExecError { source, ..error });
            }
        }
        Ok(())
    }

    /// Runs the steps that have not ended yet, one after the other.
    pub(super) async fn run_steps(&self, task: TaskId) -> Result<(), ExecError> {
        let unstarted =
            self.runtime.inspect(&container_id(&self.runtime, task)).ok().filter(|info| info.started_ms.is_none());
        let count = unstarted.as_ref().map_or(0, step_count);
        if count > 0 {
            Box::pin(self.supervisor.before_start(task)).await;
        }
        for number in 1..=count {
            if let Err(why) = self.run_step(&self.step_id(task, number)).await {
                let source = format!("pre-start step {number} failed: {why}");
                return Err(ExecError::of_task("run the pre-start steps", source));
            }
        }
        Ok(())
    }

    async fn run_step(&self, id: &ContainerId) -> Result<(), String> {
        let info = self.runtime.inspect(id).map_err(|error| chain(&error).to_string())?;
        if info.status == ContainerStatus::Created {
            self.containers.start(id.as_str()).await.map_err(|error| chain(&error).to_string())?;
        }
        let exit = self.runtime.wait(id).await.map_err(|error| chain(&error).to_string())?;
        match exit.error {
            Some(error) => Err(error),
            None if exit.code == 0 => Ok(()),
            None if exit.oom_killed => {
                Err(self.node_without_memory(id).unwrap_or_else(|| "it used more memory than its limit".to_owned()))
            }
            None => {
                let output = self.last_line(id).await;
                Err(with_output(format!("it exited with {}", exit.code), &output, &self.supervisor.spec(id.as_str())))
            }
        }
    }

    async fn last_line(&self, id: &ContainerId) -> String {
        let query = LogQuery { tail: Some(1), since_ms: 0, until_ms: 0, follow: false, stdout: true, stderr: true };
        let Ok(mut lines) = self.runtime.logs(id, query) else { return String::new() };
        lines.recv().await.map(|line| String::from_utf8_lossy(&line.bytes).into_owned()).unwrap_or_default()
    }

    /// Stops the running pre-start step, and removes the task's unstarted containers. These
    /// containers will never start, but they still hold the task's secrets and addresses.
    /// Containers that have run are kept for their logs. Does nothing if the task's program has
    /// already started.
    pub(super) async fn stop_steps(&self, task: TaskId, grace: Duration) -> Result<(), ExecError> {
        let main = container_id(&self.runtime, task);
        if self.runtime.inspect(&main).is_ok_and(|info| info.started_ms.is_some() || step_count(&info) == 0) {
            return Ok(());
        }
        for id in self.steps(task) {
            if self.runtime.inspect(&id).is_ok_and(|info| info.status == ContainerStatus::Created) {
                self.remove_container(&id).await?;
                continue;
            }
            match self.containers.stop(id.as_str(), StopRequest { signal: None, timeout: Some(grace) }).await {
                Ok(_) | Err(ContainerError::NotFound { .. }) => {}
                Err(error) => return Err(container_failed("stop a pre-start step", error)),
            }
        }
        self.remove_container(&main).await
    }

    /// Removes a task's pre-start containers, and then its main container.
    pub(super) async fn remove_containers(&self, task: TaskId) -> Result<(), ExecError> {
        for id in self.steps(task) {
            self.remove_container(&id).await?;
        }
        self.remove_container(&container_id(&self.runtime, task)).await
    }

    /// Removes pre-start containers whose main container is gone. After a daemon restart, the agent
    /// may no longer know their tasks.
    pub(super) async fn remove_abandoned_steps(&self) {
        let is_abandoned = |task| self.runtime.inspect(&container_id(&self.runtime, task)).is_err();
        for info in self.runtime.list() {
            if task_of_step(&info.id).is_some_and(is_abandoned)
                && let Err(error) = self.remove_container(&info.id).await
            {
                tracing::warn!(container.id = %info.id, error = %chain(&error), "a pre-start step cannot be removed");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_of_a_pre_start_container_contains_the_task_id() {
        let task = TaskId::new(7);
        let step = |id: String| step_of(&ContainerId::new(id).unwrap());
        assert_eq!(step_ids(task, 12).map(step), [Some((task, 12)); 2]);
        assert_eq!(task.container_ids().map(step), [None; 3]);
        let [own, step] = [task.container_id(), step_ids(task, 1)[0].clone()];
        assert!(own.len() == 64 && own[..2] != step[..2] && own[2..] == step[2..], "{own} {step}");
    }
}
