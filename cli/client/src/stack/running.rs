//! Reads the facts of the cluster on which the builds and the files of a stack depend.

use skep_compose::Stack;
use skep_proto::pb;

use super::list;
use crate::connect::Daemon;
use crate::context::token;
use crate::host::DaemonHost;
use crate::host_commands::is_client_only;
use crate::list::collect;

/// The services before a deploy.
#[derive(Default)]
pub(super) struct RunningServices {
    /// The services of all stacks that the user may see.
    pub(super) all: Vec<pb::ServiceSpec>,
    /// The volumes and paths of the nodes.
    pub(super) data: Vec<pb::NodeData>,
    /// Whether the paths of this machine are those of a node. The holder of a token is a guest there.
    pub(super) is_on_node: bool,
    /// Whether a follower deploys.
    pub(super) is_for_follower: bool,
}

impl RunningServices {
    /// Asks the daemon only if the stack has builds, files or relative paths.
    pub(super) async fn read(daemon: &Daemon, stack: &Stack) -> anyhow::Result<Self> {
        if stack.builds.is_empty()
            && stack.named_builds.is_empty()
            && stack.unnamed_images.is_empty()
            && stack.project_mounts.is_empty()
            && !stack.has_relative_paths()
            && stack.inputs_of_jobs().is_empty()
        {
            return Ok(Self::default());
        }
        let all = list::all_specs(daemon).await?.collect();
        let nodes = collect(daemon.control().list_nodes(pb::ListNodesRequest::default()).await?.into_inner()).await?;
        let nodes = || nodes.iter().filter_map(|entry| entry.node.as_ref());
        Ok(Self {
            all,
            data: nodes()
                .map(|node| node.description.as_ref().and_then(|it| it.data.clone()).unwrap_or_default())
                .collect(),
            is_on_node: is_on_node(daemon.docker().host(), token().is_some(), is_client_only()),
            is_for_follower: false,
        })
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

/// A machine with only a client is no node, also if a socket of a node was forwarded to it.
fn is_on_node(host: &DaemonHost, has_token: bool, is_client_only: bool) -> bool {
    matches!(host, DaemonHost::Local(_)) && !has_token && !is_client_only
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_those_of_a_node_only_for_its_own_program_at_its_socket() {
        for (host, has_token, is_client_only, expected) in [
            ("unix:///run/skep/skep.sock", false, false, true),
            ("unix:///run/skep/skep.sock", true, false, false),
            ("unix:///tmp/forwarded.sock", false, true, false),
            ("ssh://node", false, false, false),
        ] {
            assert_eq!(is_on_node(&DaemonHost::parse(host).unwrap(), has_token, is_client_only), expected, "{host}");
        }
    }
}
