//! Removes containers.

use std::sync::Arc;

use skep_common::task::blocking;

use super::containers::RemoveRequest;
use super::engine::Engine;
use super::instance::{Awaited, Container, RunStage};
use super::start::failure;
use crate::container::{ContainerError, ContainerState};

impl Engine {
    /// Removes a container at the request of a user.
    pub(super) async fn remove(
        self: Arc<Self>,
        container: Arc<Container>,
        request: RemoveRequest,
    ) -> Result<(), ContainerError> {
        let id = || container.id.to_string();
        let change = container.change.lock().await;
        let (state, shown) = {
            let lifecycle = &container.current().lifecycle;
            (lifecycle.state, lifecycle.shown_state())
        };
        match state {
            ContainerState::Removing => Err(ContainerError::Removing { action: "remove", id: id() }),
            ContainerState::Running | ContainerState::Paused | ContainerState::Restarting if !request.force => {
                Err(ContainerError::MustStop { id: id(), state: shown.name() })
            }
            ContainerState::Running | ContainerState::Paused => {
                let mut ended = container.current().wait_for(Awaited::Exit);
                self.kill_program(&container).await?;
                container.current().lifecycle.state = ContainerState::Removing;
                drop(change);
                self.until_ended(&container, "remove", &mut ended).await?;
                let _change = container.change.lock().await;
                self.erase(&container, request.volumes).await
            }
            _ => self.erase(&container, request.volumes).await,
        }
    }

    /// Removes a container that does not run. If this fails, the container gets the state
    /// [`ContainerState::Dead`], and the removal can be tried again. The caller must hold the lock
    /// [`Container::change`].
    pub(super) async fn erase(&self, container: &Container, with_volumes: bool) -> Result<(), ContainerError> {
        container.current().lifecycle.state = ContainerState::Removing;
        container.transfers.end(container.id.as_str()).await;
        let removed = self.remove_parts(container, with_volumes).await;
        match &removed {
            Ok(()) => {
                self.index.lock().remove(container.id.as_str());
                self.execs.lock().remove_container(container.id.as_str());
                let mut current = container.current();
                self.publish(&current.record, "destroy", &[]);
                current.notify(&[Awaited::Exit, Awaited::Rest, Awaited::Removal], "");
                drop(current.take_clients());
            }
            Err(error) => {
                let (_, text) = failure(error);
                let mut current = container.current();
                current.notify(&[Awaited::Removal], &text);
                (current.lifecycle.state, current.lifecycle.error) = (ContainerState::Dead, text);
            }
        }
        removed
    }

    /// Removes all parts of a container from the machine. After an error, the call can be repeated.
    pub(super) async fn remove_parts(&self, container: &Container, with_volumes: bool) -> Result<(), ContainerError> {
        let (record, stage, home) = {
            let current = container.current();
            (current.record.clone(), current.run.stage, current.home.clone())
        };
        let id = record.id.as_str();
        if record.is_transient {
            self.records.begin_removal(id)?;
        }
        if stage != RunStage::None {
            self.remove_run(container).await?;
        }
        if !record.config.volumes.is_empty() {
            self.machine.unmount_volumes(id).await;
            let unneeded = if with_volumes { record.anonymous_volumes.clone() } else { Vec::new() };
            self.machine.release_volumes(id, unneeded).await;
        }
        let log_dir = self.machine.temporary_home(&container.id);
        if record.config.spec.log_extras.json.is_some() && home != log_dir {
            self.machine.discard(log_dir).await?;
        }
        if record.is_transient {
            let has_parts_on_disk = !record.anonymous_volumes.is_empty() || home == self.records.transient_home(id);
            if has_parts_on_disk {
                self.machine.discard(self.records.transient_dir(id)).await?;
            }
            self.records.end_removal(id)?;
        } else {
            self.machine.discard(self.records.durable_home(id)).await?;
            let records = self.records.clone();
            blocking(move || records.sync_removals()).await?;
        }
        self.release_networks(id, None).await;
        self.machine.release_image(id);
        Ok(())
    }
}
