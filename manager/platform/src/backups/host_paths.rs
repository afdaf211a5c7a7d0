//! Decides which host paths hold the data of a stack, and so get snapshots.
//!
//! Other paths may belong to the machine or to another program, and a restore would replace them.

use std::path::Path;

use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::data::is_path;
use skep_proto::model::host_path::HostPathKind;
use skep_proto::model::mount::clean_path;
use skep_proto::model::{MountKind, NodeId, ServiceSpec};

use super::config_files::is_config_file;
use skep_manager_state::feature;
use skep_manager_state::store::{DataClaim, State};
use skep_manager_swarm::data::overlap::holds_state;

/// Returns whether the host path at `target` gets snapshots. A single replica has them for the folder of an
/// application. Any service has them for a relative path, at the directory of a database, and with settings.
pub(super) fn is_data(state: &State, spec: &ServiceSpec, source: &str, target: &str) -> bool {
    let mount = spec.task.container.mounts.iter().find(|it| it.target == target);
    let mut relative = spec.settings().project_data_paths();
    let is_meant = relative.any(|it| clean_path(it) == clean_path(target))
        || holds_state(spec, target)
        || spec.task.container.has_database_at(target)
        || spec.settings().has_own_policy(target);
    let has_data = match HostPathKind::of(Path::new(source)) {
        HostPathKind::Machine => false,
        HostPathKind::Scratch | HostPathKind::Mixed => is_meant,
        HostPathKind::Application => is_meant || (spec.mode.is_single() && !is_config_file(source, target)),
    };
    // An older node does not pause the tasks that reach a path through a volume with `o=bind`.
    let can_pause = |kind: &MountKind| matches!(kind, MountKind::Bind(_)) || state.feature_level() >= feature::NEWEST;
    has_data && mount.is_some_and(|it| can_pause(&it.kind) && !it.read_only)
}

/// Returns whether a source is a host path that no user expects in a backup. Monitoring tools mount such paths.
pub(super) fn is_of_machine(source: &str) -> bool {
    is_path(source) && matches!(HostPathKind::of(Path::new(source)), HostPathKind::Machine | HostPathKind::Scratch)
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
