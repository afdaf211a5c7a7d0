//! Refuses a spec that would run two tasks of a database on one directory.
//!
//! Many programs share a volume between replicas on purpose, and most databases lock their files. But
//! PostgreSQL's lock does not work across containers, and Redis and some others have none. They start,
//! and lose data.

use std::path::Path;

use skep_proto::model::data::source_text;
use skep_proto::model::{Mode, ServiceSpec};

/// Returns whether a mount holds the files of a database without a working lock.
pub(crate) fn is_database(spec: &ServiceSpec, target: &str) -> bool {
    spec.task.container.has_unlocked_database_at(target)
}

/// Returns whether a path in a container is meant for the state of a program, and not for settings or code.
pub fn holds_state(spec: &ServiceSpec, target: &str) -> bool {
    let path = Path::new(target);
    path.parent() == Some(Path::new("/var/lib")) || path == Path::new("/data/db") || is_database(spec, target)
}

fn overlap(spec: &ServiceSpec) -> Option<String> {
    let replicas = if let Mode::Replicated { replicas } = spec.mode { replicas } else { 1 };
    let most = spec.autoscale.as_ref().map_or(replicas, |autoscale| autoscale.max_replicas);
    let is_spread = spec.task.placement.max_replicas_per_node == Some(1);
    if is_spread || spec.mode.is_job() {
        return None;
    }
    let written =
        spec.task.data_targets().filter(|(mount, target)| mount.is_written && !spec.settings().is_cache(target));
    for (mount, _) in written.filter(|(_, target)| is_database(spec, target)) {
        let is_shared_by_replicas = most > 1 && !mount.is_per_slot;
        let cure = if spec.update.start_first {
            "use the update order stop-first"
        } else if is_shared_by_replicas {
            "use one replica, or {{.Task.Slot}} in the name, or at most one replica for each node"
        } else {
            continue;
        };
        let source = source_text(&mount.source);
        return Some(format!("two of its tasks could write {source} at once, which corrupts this database; {cure}"));
    }
    None
}

/// Returns why a spec must not replace `live`. A service that already has the risk may keep it.
pub fn new_overlap(spec: &ServiceSpec, live: Option<&ServiceSpec>) -> Option<String> {
    let reason = overlap(spec)?;
    let has_risk_already = live.and_then(overlap).is_some();
    if has_risk_already { None } else { Some(reason) }
}
