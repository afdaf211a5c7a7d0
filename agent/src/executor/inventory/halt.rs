//! Notices the directories that applications empty while the machine shuts down. No daemon runs at that
//! time, so the result is stored for the next one.

use std::collections::BTreeSet;
use std::path::Path;

use skep_engine::event::Events;
use skep_engine::volume::Volumes;
use skep_proto::model::data::is_path;
use skep_proto::model::data_mark::{DataContent, DataId};
use skep_runtime::disk::{SHORT_RESPONSE_TIME, check_responds};

use super::source::{MountTable, Source};

/// Calls `halt`, which stops all containers, and records the bound data that it has left empty. The
/// daemon must not run.
pub fn with_scratch_recorded<T>(data_dir: &Path, halt: impl FnOnce() -> T) -> T {
    let root = data_dir.join("volumes");
    let is_usable = check_responds(&root, SHORT_RESPONSE_TIME).is_ok() && root.exists();
    let Some(volumes) = is_usable.then(|| Volumes::open(data_dir, Events::default()).ok()).flatten() else {
        return halt();
    };
    let filled = bound_ids(&volumes, DataContent::Filled);
    let result = halt();
    volumes.add_emptied(bound_ids(&volumes, DataContent::Empty).intersection(&filled).copied());
    result
}

/// Returns the ids of the bound data with this content. Skips shared storage, which can hang.
fn bound_ids(volumes: &Volumes, content: DataContent) -> BTreeSet<DataId> {
    let (bindings, table) = (volumes.bindings(), MountTable::read());
    let sources = bindings.copies.iter().filter_map(|copy| match is_path(&copy.source) {
        true => Some(Source::of_path(Path::new(&copy.source), &table)),
        false => Some(Source::of_volume(&volumes.get(&copy.source).ok()?, &table)),
    });
    let marks = sources.filter(|source| source.mount.is_none()).filter_map(|source| source.look(volumes));
    marks.filter(|seen| seen.mark.content == content).filter_map(|seen| seen.mark.id).collect()
}
