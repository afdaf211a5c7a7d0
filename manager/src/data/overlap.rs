//! Refuses a spec that would run two tasks of a database on one directory.
//!
//! Many programs share a volume between replicas on purpose, and most databases lock their files. But
//! PostgreSQL's lock does not work across containers, and Redis and some others have none. They start,
//! and lose data.

use std::path::Path;

use skep_proto::model::cache::is_cache;
use skep_proto::model::data::source_text;
use skep_proto::model::{Mode, ServiceSpec};

/// Returns whether a mount holds the files of a database without a working lock.
pub(crate) fn is_database(spec: &ServiceSpec, target: &str) -> bool {
    spec.task.container.has_unlocked_database_at(target)
}

/// Returns whether a path in a container is meant for the state of a program, and not for settings or code.
pub(crate) fn holds_state(spec: &ServiceSpec, target: &str) -> bool {
    let path = Path::new(target);
    path.parent() == Some(Path::new("/var/lib")) || path == Path::new("/data/db") || is_database(spec, target)
}

fn overlap(spec: &ServiceSpec) -> Option<String> {
    let replicas = if let Mode::Replicated { replicas } = spec.mode { replicas } else { 1 };
    let most = spec.autoscale.as_ref().map_or(replicas, |autoscale| autoscale.max_replicas);
    let is_spread = spec.task.placement.max_replicas_per_node == Some(1);
    let written =
        spec.task.data_targets().filter(|(mount, target)| mount.is_written && !is_cache(&spec.labels, target));
    written.filter(|(_, target)| is_database(spec, target)).find_map(|(mount, _)| {
        let cure = match spec.mode {
            _ if is_spread || spec.mode.is_job() => return None,
            _ if spec.update.start_first => "use the update order stop-first",
            _ if most > 1 && !mount.is_per_slot => {
                "use one replica, or {{.Task.Slot}} in the name, or at most one replica for each node"
            }
            _ => return None,
        };
        Some(format!(
            "two of its tasks could write {} at once, which corrupts this database; {cure}",
            source_text(&mount.source)
        ))
    })
}

/// Returns why a spec must not replace `live`. A service that already has the risk may keep it.
pub(crate) fn new_overlap(spec: &ServiceSpec, live: Option<&ServiceSpec>) -> Option<String> {
    overlap(spec).filter(|_| live.and_then(overlap).is_none())
}
