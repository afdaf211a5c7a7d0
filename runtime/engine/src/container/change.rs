//! Renames containers, and changes their limits and restart policies.

use std::sync::Arc;

use skep_runtime::Resources;

use super::create::valid_name;
use super::engine::Engine;
use super::instance::{Container, RunStage};
use crate::container::record::Record;
use crate::container::{ContainerError, RestartPolicy};

/// New values for an existing container. A field that is `None` keeps its old value.
#[derive(Clone, Debug, Default)]
pub struct UpdateRequest {
    /// The new resource limits, which replace all old limits.
    pub resources: Option<Resources>,
    /// The new restart policy.
    pub restart: Option<RestartPolicy>,
    /// The alias of a link to remove. The removal takes effect at the next start.
    pub removed_link: Option<String>,
    /// The new value of `ContainerConfig::api_data`.
    pub api_data: Option<String>,
}

impl Engine {
    /// Gives a container another name.
    pub(super) async fn rename(self: Arc<Self>, container: Arc<Container>, name: String) -> Result<(), ContainerError> {
        let name = valid_name(&name)?;
        let _change = container.change.lock().await;
        self.check_not_removed(&container, "rename")?;
        let old = container.current().record.clone();
        if old.name == name {
            let reason = format!("rename container {}: this is already its name; use another one", container.id);
            return Err(ContainerError::Invalid { reason });
        }
        self.index.lock().reserve_name(name, container.id.as_str())?;
        let renamed = self.replace_record(&container, Record { name: name.to_owned(), ..old.clone() }).await;
        // Release the name that is now unused: the old one on success, the new one on failure.
        let unused = if renamed.is_ok() { &old.name } else { name };
        self.index.lock().release_name(unused, container.id.as_str());
        renamed?;
        self.rename_on_networks(&container, &old.name, name).await;
        let old_name = format!("/{}", old.name);
        self.publish(&container.current().record, "rename", &[("oldName", old_name)]);
        Ok(())
    }

    /// Changes the limits or the restart policy of a container.
    pub(super) async fn update(
        self: Arc<Self>,
        container: Arc<Container>,
        request: UpdateRequest,
    ) -> Result<(), ContainerError> {
        let _change = container.change.lock().await;
        self.check_not_removed(&container, "update")?;
        let (mut record, stage) = {
            let current = container.current();
            (current.record.clone(), current.run.stage)
        };
        let config = Arc::make_mut(&mut record.config);
        if let Some(restart) = request.restart {
            if record.is_transient && restart != RestartPolicy::No {
                let reason = "a container that is removed at its end cannot have a restart policy".to_owned();
                return Err(ContainerError::Invalid { reason });
            }
            config.restart = restart;
        }
        if let Some(resources) = request.resources {
            if matches!(stage, RunStage::Prepared | RunStage::Running) {
                self.machine.update(&container.id, resources.clone()).await?;
            }
            config.spec.resources = resources;
        }
        if let Some(alias) = request.removed_link {
            config.networks.iter_mut().flatten().for_each(|network| network.links.retain(|link| link.alias != alias));
        }
        if let Some(api_data) = request.api_data {
            config.api_data = api_data;
        }
        self.replace_record(&container, record).await?;
        self.publish(&container.current().record, "update", &[]);
        Ok(())
    }

    /// Stores a changed record, and then replaces the record in memory.
    pub(super) async fn replace_record(&self, container: &Container, record: Record) -> Result<(), ContainerError> {
        let state = container.current().stored();
        self.save(record.clone(), state).await?;
        container.current().record = record;
        Ok(())
    }
}
