//! Decides which host paths hold the data of a stack, and so get snapshots.
//!
//! Other paths may belong to the machine or to another program, and a restore would replace them.

use std::path::Path;

use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::mount::clean_path;
use skep_proto::model::{MountKind, NodeId, ServiceSpec};

use skep_manager_state::store::{DataClaim, State};
use skep_manager_swarm::data::overlap::holds_state;

/// The folders of container engines. Monitoring tools mount them at the same place, like those of a database.
const ENGINE_FOLDERS: [&str; 4] = ["/var/lib/docker", "/var/lib/containerd", "/var/lib/kubelet", "/var/lib/skep"];

/// Returns whether the bind mount at `target` is a relative path, is at the directory of a database, or has settings.
pub(super) fn is_data(spec: &ServiceSpec, source: &str, target: &str) -> bool {
    let mount = spec.task.container.mounts.iter().find(|it| it.target == target);
    let mut relative = spec.settings().project_data_paths();
    let is_meant = relative.any(|it| clean_path(it) == clean_path(target))
        || holds_state(spec, target)
        || spec.task.container.has_database_at(target)
        || spec.settings().has_own_policy(target);
    is_meant
        && mount.is_some_and(|it| matches!(it.kind, MountKind::Bind(_)) && !it.read_only)
        && !ENGINE_FOLDERS.iter().any(|it| Path::new(source).starts_with(it) || Path::new(it).starts_with(source))
}

/// Returns the written paths below `source`, relative to it, on one node or on any. They have their own snapshots,
/// and a restore of the outer folder must not take them back in time.
pub(super) fn inner_paths(state: &State, source: &str, node: Option<NodeId>) -> Vec<String> {
    let prefix = format!("{source}/");
    let is_used = |it: &DataClaim| state.claimant(it).is_some() && node.is_none_or(|node| it.node == node);
    let below = state.watched_paths().range(prefix.clone()..).take_while(|it| it.starts_with(&prefix));
    let written = below.filter(|path| state.claims().on_source(path).any(is_used));
    written.map(|path| path[prefix.len()..].to_owned()).collect()
}
