//! Functions for a supervisor of containers, such as the agent. With these functions, the
//! supervisor can wait for a health status and run short commands in a container.

use std::time::Duration;

use skep_runtime::container::{ExecSpec, StreamSelection};

use super::checks::finish;
use super::containers::Containers;
use super::output_filter::OutputFilter;
use crate::container::{ContainerError, HealthState, HealthStatus};

impl Containers {
    /// Checks that a user may start a container. A second run of a task would have no secrets, and
    /// would share its volumes and devices with the task's replacement.
    ///
    /// # Errors
    /// If there is no such container, or if it belongs to a task.
    pub fn check_is_not_a_task(&self, reference: &str, action: &'static str) -> Result<(), ContainerError> {
        let container = self.engine.find(reference)?;
        let record = &container.current().record;
        if record.has_early_run() { Err(ContainerError::Task { action, name: record.name.clone() }) } else { Ok(()) }
    }

    /// Returns whether a container has a health check, from its configuration or from its image.
    #[must_use]
    pub fn has_health_check(&self, reference: &str) -> bool {
        self.engine.find(reference).is_ok_and(|container| container.current().record.check_command().is_some())
    }

    /// Waits until the container's health status is in the list `wanted`, and returns the health
    /// state. Returns `None` immediately if the container does not exist or has no health check.
    /// The wait continues even if the program exits.
    pub async fn wait_for_health(&self, reference: &str, wanted: &[HealthStatus]) -> Option<HealthState> {
        let container = self.engine.find(reference).ok()?;
        container.current().record.check_command()?;
        loop {
            let changed = container.health_changed.notified();
            let health = container.current().health.clone().unwrap_or_default();
            if wanted.contains(&health.status) {
                return Some(health);
            }
            changed.await;
        }
    }

    /// Runs a command in a container and waits for its end. Returns the exit code and the beginning
    /// of the output, without the secrets of a task. If the command takes longer than `limit`, it is
    /// killed, and the exit code is `None`.
    ///
    /// # Errors
    /// If the container is not running, or if the command cannot be executed.
    pub async fn run_command(
        &self,
        reference: &str,
        spec: ExecSpec,
        limit: Duration,
    ) -> Result<(Option<i32>, String), ContainerError> {
        let container = self.engine.find(reference)?;
        let streams = StreamSelection { stdin: false, stdout: true, stderr: true };
        let filter = OutputFilter::of(&container, &spec.env).await;
        Ok(finish(self.engine.machine.exec(&container.id, spec, streams).await?, limit, filter).await)
    }
}
