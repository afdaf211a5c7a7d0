//! Stops all containers while no daemon runs, each with its own stop timeout.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use skep_runtime::RuntimeError;

use super::record_files::RecordStore;
use super::stop::STOP_TIMEOUT;

/// Stops the containers of a node, and returns their number. The stored states do not change, so
/// the restart policies apply when the next daemon starts. The caller must keep daemons out.
///
/// # Errors
/// If a container does not end.
pub fn halt(data_dir: &Path, run_dir: &Path) -> Result<usize, RuntimeError> {
    // If the disk has failed, the containers get the default timeout.
    let found = RecordStore::open(data_dir, run_dir).and_then(|store| store.load()).unwrap_or_default();
    let records = found.containers.into_iter().map(|stored| stored.record);
    let timeouts: BTreeMap<String, Duration> =
        records.filter_map(|record| Some((record.id, record.config.stop_timeout?))).collect();
    skep_runtime::lifecycle::halt(run_dir, |id| timeouts.get(id).copied().unwrap_or(STOP_TIMEOUT))
}
