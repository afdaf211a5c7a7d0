//! Stops all containers while no daemon runs, each with its own stop timeout.

use std::collections::BTreeMap;
use std::path::Path;

use skep_runtime::RuntimeError;
use skep_runtime::lifecycle::HaltTimes;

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
    let timeouts: BTreeMap<_, _> =
        records.map(|record| (record.id, (record.config.stop_timeout, record.config.long_stop_timeout))).collect();
    skep_runtime::lifecycle::halt(run_dir, |id| {
        let (grace, longest) = timeouts.get(id).copied().unwrap_or_default();
        HaltTimes { grace: grace.unwrap_or(STOP_TIMEOUT), longest: longest.unwrap_or_default() }
    })
}
