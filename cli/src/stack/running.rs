//! Reads the facts of the cluster on which the builds and the files of a stack depend.

use skep_compose::Stack;
use skep_manager::feature;
use skep_proto::pb;

use super::list;
use crate::connect::Daemon;

/// The services before a deploy.
#[derive(Default)]
pub(super) struct RunningServices {
    /// The services of all stacks that the user may see.
    pub(super) all: Vec<pb::ServiceSpec>,
    /// Whether the feature level lets the cluster store images.
    pub(super) stores_images: bool,
}

impl RunningServices {
    /// Asks the daemon only if the stack has builds or files.
    pub(super) async fn read(daemon: &Daemon, stack: &Stack) -> anyhow::Result<Self> {
        if stack.builds.is_empty() && stack.unnamed_images.is_empty() && stack.project_mounts.is_empty() {
            return Ok(Self::default());
        }
        let all = list::all_specs(daemon).await?.collect();
        let level = daemon.local().info(pb::InfoRequest {}).await?.get_ref().feature_level;
        Ok(Self { all, stores_images: level >= feature::LOCAL_DATA.0 })
    }

    pub(super) fn service(&self, name: &str) -> Option<&pb::ServiceSpec> {
        self.all.iter().find(|spec| spec.name == name)
    }
}

pub(super) fn container(spec: &pb::ServiceSpec) -> Option<&pb::ContainerSpec> {
    spec.task.as_ref()?.container.as_ref()
}

pub(super) fn image(spec: Option<&pb::ServiceSpec>) -> &str {
    spec.and_then(container).map_or("", |container| &container.image)
}

/// Returns the name and the container of each service.
pub(super) fn containers_mut(stack: &mut pb::StackSpec) -> impl Iterator<Item = (&String, &mut pb::ContainerSpec)> {
    let specs = stack.services.iter_mut().flat_map(|service| &mut service.spec);
    specs.filter_map(|spec| Some((&spec.name, spec.task.as_mut()?.container.as_mut()?)))
}
