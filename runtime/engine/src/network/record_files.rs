//! Stores the records of networks.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use skep_common::disk::sync_parent;
use skep_runtime::disk::replace_with_sync;

use super::model::RECORD_VERSION;
use super::{LocalNetwork, NetworksError};

/// The directory that contains one file for each network. The directory is created when the first
/// record is written.
#[derive(Debug)]
pub(super) struct NetworksDir(PathBuf);

impl NetworksDir {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("networks"))
    }

    /// Reads all records. A record that is damaged or from a newer version is skipped, but its file
    /// is not deleted.
    pub(super) fn read_all(&self) -> Result<Vec<LocalNetwork>, NetworksError> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(file_error("list", &self.0))?,
        };
        let mut networks = Vec::new();
        for path in entries.flatten().map(|entry| entry.path()) {
            if path.extension().is_some_and(|extension| extension == "new") {
                // This file is left over from an interrupted network creation, which was never
                // reported as successful.
                let _ = fs::remove_file(&path);
                continue;
            }
            let record = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<LocalNetwork>(&bytes).ok());
            match record.filter(|record| record.version == RECORD_VERSION && self.file(&record.spec.id) == path) {
                Some(record) => networks.push(record),
                None => {
                    tracing::warn!(path = %path.display(), "a network cannot be used, because its record is damaged or from a newer version");
                }
            }
        }
        Ok(networks)
    }

    /// Writes a record, and waits until it is on the disk.
    pub(super) fn write(&self, network: &LocalNetwork) -> Result<(), NetworksError> {
        let path = self.file(&network.spec.id);
        let new = path.with_extension("new");
        let text = serde_json::to_vec_pretty(network).expect("a record can be written as JSON");
        let write = || {
            if !self.0.exists() {
                fs::create_dir_all(&self.0)?;
                sync_parent(&self.0)?;
            }
            replace_with_sync(&path, &text, true)
        };
        write().inspect_err(|_| drop([&new, &path].map(fs::remove_file))).map_err(file_error("write", &path))
    }

    /// Removes a record, and waits until the removal is on the disk.
    pub(super) fn remove(&self, id: &str) -> Result<(), NetworksError> {
        let path = self.file(id);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| sync_parent(&path)).map_err(file_error("remove", &path)),
        }
    }

    fn file(&self, id: &str) -> PathBuf {
        self.0.join(format!("{id}.json"))
    }
}

fn file_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> NetworksError + 'a {
    skep_common::disk::file_error(action, path)
}
