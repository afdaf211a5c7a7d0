//! Stores the records of containers.
//!
//! | path | content |
//! |---|---|
//! | `DATA/engine/containers/ID/` | home directory of a durable container, with `container.json` and `state.json` |
//! | `RUN/engine/ID.json` | record of a transient container |
//! | `RUN/engine/ID.removing` | record of a transient container that is being removed |
//! | `DATA/engine/transient/ID/` | parts of a transient container that a reboot does not remove: the names of its anonymous volumes, and its files after a second start |
//!
//! `container.json` is always synced to disk. `state.json` changes with each run, and is synced
//! only for changes that must survive a power loss. So a power loss can damage `state.json`, but
//! not `container.json`.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_common::disk::if_exists;
use skep_runtime::disk::replace_with_sync;

use crate::container::lifecycle::Lifecycle;
use crate::container::record::{RECORD_VERSION, Record};
use crate::container::{ContainerError, HealthState};

const RECORD_FILE: &str = "container.json";
const STATE_FILE: &str = "state.json";
const VOLUMES_FILE: &str = "volumes.json";

/// The data of a container that changes with each run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredState {
    pub(super) lifecycle: Lifecycle,
    pub(super) health: Option<HealthState>,
}

/// All stored data of a container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredContainer {
    pub(super) record: Record,
    pub(super) state: StoredState,
}

/// The data that previous daemons have stored.
#[derive(Debug, Default)]
pub(super) struct FoundRecords {
    pub(super) containers: Vec<StoredContainer>,
    /// Transient containers whose removal was interrupted.
    pub(super) removing: Vec<StoredContainer>,
    /// Transient containers that still have files on disk, but no record. Each entry has the id of
    /// the container and the names of its anonymous volumes.
    pub(super) leftovers: Vec<(String, Vec<String>)>,
    /// Whether this is the first daemon start since boot.
    pub(super) is_first: bool,
}

/// The directories with the records of containers. All calls can block while they wait for the
/// disk.
#[derive(Clone, Debug)]
pub(super) struct RecordStore {
    durable: PathBuf,
    transient: PathBuf,
    run: PathBuf,
}

impl RecordStore {
    /// Creates the directories for durable containers.
    pub(super) fn open(data_dir: &Path, run_dir: &Path) -> Result<Self, ContainerError> {
        let data = data_dir.join("engine");
        let store =
            Self { durable: data.join("containers"), transient: data.join("transient"), run: run_dir.join("engine") };
        for dir in [&store.durable, &store.transient] {
            make_private_dir(dir)?;
        }
        Ok(store)
    }

    /// Creates the directory for the records of transient containers. A reboot removes this
    /// directory. So if the next daemon finds the directory, the machine has not rebooted.
    pub(super) fn mark_opened(&self) -> Result<(), ContainerError> {
        make_private_dir(&self.run)
    }

    /// Returns the home directory of a durable container.
    pub(super) fn durable_home(&self, id: &str) -> PathBuf {
        self.durable.join(id)
    }

    /// Returns the on-disk directory of a transient container. Files in it survive a reboot.
    pub(super) fn transient_dir(&self, id: &str) -> PathBuf {
        self.transient.join(id)
    }

    /// Returns the home directory for a transient container that is started more than once.
    pub(super) fn transient_home(&self, id: &str) -> PathBuf {
        self.transient_dir(id).join("files")
    }

    /// Creates the home directory of a new durable container. Fails if the directory already
    /// exists. An existing directory must not be reused, because it may belong to another container
    /// whose record is damaged.
    pub(super) fn create_home(&self, id: &str) -> Result<PathBuf, ContainerError> {
        let dir = self.durable_home(id);
        fs::create_dir(&dir).map_err(file_error("create", &dir))?;
        sync_dir(&self.durable)?;
        Ok(dir)
    }

    /// Stores the record of a new or changed container. The record of a durable container then
    /// survives a power loss.
    pub(super) fn save(&self, stored: &StoredContainer) -> Result<(), ContainerError> {
        let record = &stored.record;
        if record.is_transient {
            return write_json(&self.run.join(format!("{}.json", record.id)), stored, false);
        }
        write_json(&self.durable_home(&record.id).join(RECORD_FILE), record, true)
    }

    /// Stores the state of a durable container. If `is_synced` is set, the stored state survives a
    /// power loss.
    pub(super) fn save_state(&self, id: &str, state: &StoredState, is_synced: bool) -> Result<(), ContainerError> {
        write_json(&self.durable_home(id).join(STATE_FILE), state, is_synced)
    }

    /// Stores the names of a transient container's anonymous volumes, so that the next daemon can
    /// remove them even after a reboot.
    pub(super) fn save_volumes(&self, id: &str, names: &[String]) -> Result<(), ContainerError> {
        let dir = self.transient_dir(id);
        fs::create_dir_all(&dir).map_err(file_error("create", &dir))?;
        write_json(&dir.join(VOLUMES_FILE), &names, true)?;
        sync_dir(&self.transient)
    }

    /// Records that the removal of a transient container has begun, so that the next daemon can
    /// complete it.
    pub(super) fn begin_removal(&self, id: &str) -> Result<(), ContainerError> {
        let path = self.run.join(format!("{id}.json"));
        if_exists(fs::rename(&path, self.run.join(format!("{id}.removing"))))
            .map(drop)
            .map_err(file_error("rename", &path))
    }

    /// Removes the record of a transient container. Must be called after all other parts of the
    /// container were removed.
    pub(super) fn end_removal(&self, id: &str) -> Result<(), ContainerError> {
        let path = self.run.join(format!("{id}.removing"));
        if_exists(fs::remove_file(&path)).map(drop).map_err(file_error("remove", &path))
    }

    /// Syncs the removal of home directories to disk. Otherwise, the directories could exist again
    /// after a power loss.
    pub(super) fn sync_removals(&self) -> Result<(), ContainerError> {
        sync_dir(&self.durable)
    }

    /// Moves the files of an ended transient container from the runtime's temporary directory to a
    /// directory that the next run can use. Returns the new directory.
    pub(super) fn keep_files(&self, id: &str, temporary_home: &Path) -> Result<PathBuf, ContainerError> {
        let (dir, home) = (self.transient_dir(id), self.transient_home(id));
        fs::create_dir_all(&dir).map_err(file_error("create", &dir))?;
        fs::rename(temporary_home, &home).map_err(file_error("move", temporary_home))?;
        // Remove the overlayfs work directory, so that the layer can be mounted again. The
        // directory contains a marker that says that the layer was not synced to disk, and the
        // kernel refuses to mount a layer with this marker. Removing the marker is safe: unsynced
        // data is lost only if the machine crashes, and a reboot removes this container anyway.
        let work = home.join("work");
        if_exists(fs::remove_dir_all(&work)).map_err(file_error("remove", &work))?;
        Ok(home)
    }

    /// Reads all records. Logs and skips damaged records, but keeps the files of their containers.
    pub(super) fn load(&self) -> Result<FoundRecords, ContainerError> {
        let mut found = FoundRecords { is_first: !self.run.exists(), ..FoundRecords::default() };
        for id in names(&self.durable)? {
            found.containers.extend(self.load_durable(&id));
        }
        let files = if found.is_first { Vec::new() } else { names(&self.run)? };
        for file in files {
            let (id, list) = match file.rsplit_once('.') {
                Some((id, "json")) => (id, &mut found.containers),
                Some((id, "removing")) => (id, &mut found.removing),
                _ => continue,
            };
            let stored = read_record::<StoredContainer>(&self.run.join(&file));
            list.extend(stored.filter(|stored| is_readable(&stored.record, id)));
        }
        for id in names(&self.transient)? {
            if !found.containers.iter().chain(&found.removing).any(|stored| stored.record.id == id) {
                let volumes = read(&self.transient_dir(&id).join(VOLUMES_FILE)).unwrap_or_default();
                found.leftovers.push((id, volumes));
            }
        }
        Ok(found)
    }

    fn load_durable(&self, id: &str) -> Option<StoredContainer> {
        let dir = self.durable_home(id);
        if !dir.join(RECORD_FILE).exists() {
            // The record is missing, so the container's creation was interrupted. Remove the
            // leftover directory. This cannot delete container data, because `remove_dir` fails if
            // the directory is not empty.
            let _ = fs::remove_file(dir.join(RECORD_FILE).with_extension("new"));
            if let Err(error) = fs::remove_dir(&dir) {
                tracing::warn!(container.id = %id, %error, "a directory without the record of a container is ignored");
            }
            return None;
        }
        let record: Record = read_record(&dir.join(RECORD_FILE)).filter(|record| is_readable(record, id))?;
        let path = dir.join(STATE_FILE);
        let state = match read(&path) {
            Ok(state) => state,
            Err(error) if error.kind() == io::ErrorKind::NotFound => StoredState::default(),
            Err(error) => {
                tracing::warn!(container.id = %id, %error, "the state of a container was lost; its restart policy decides whether it starts");
                StoredState { lifecycle: Lifecycle::unknown(), health: None }
            }
        };
        Some(StoredContainer { record, state })
    }
}

/// Returns whether this version of Skep can use a record. If not, logs why.
fn is_readable(record: &Record, id: &str) -> bool {
    let problem = if record.version > RECORD_VERSION {
        "a newer version of this program has written its record"
    } else if record.id != id || record.version == 0 {
        "its record is damaged"
    } else {
        return true;
    };
    tracing::warn!(container.id = %id, "a container is ignored: {problem}");
    false
}

/// Reads a record. Logs a warning and returns `None` if the record is damaged.
fn read_record<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let problem = |error| tracing::warn!(path = %path.display(), %error, "a damaged record of a container is ignored");
    read(path).map_err(problem).ok()
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

fn names(dir: &Path) -> Result<Vec<String>, ContainerError> {
    let entries = fs::read_dir(dir).map_err(file_error("list", dir))?;
    Ok(entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// Creates a directory that only root can enter, because it contains the files of all containers.
fn make_private_dir(dir: &Path) -> Result<(), ContainerError> {
    fs::create_dir_all(dir).map_err(file_error("create", dir))?;
    fs::set_permissions(dir, Permissions::from_mode(0o700)).map_err(file_error("set the mode of", dir))
}

/// Writes a JSON file atomically. The new content survives a power loss if `is_synced` is set.
fn write_json(path: &Path, content: &impl Serialize, is_synced: bool) -> Result<(), ContainerError> {
    let text = serde_json::to_vec(content).expect("a record can be written as JSON");
    replace_with_sync(path, &text, is_synced).map_err(file_error("write", path))
}

fn sync_dir(dir: &Path) -> Result<(), ContainerError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(file_error("sync", dir))
}

fn file_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> ContainerError + 'a {
    skep_common::disk::file_error(action, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(id: &str, is_transient: bool) -> StoredContainer {
        let record = Record { version: RECORD_VERSION, id: id.to_owned(), is_transient, ..Record::default() };
        StoredContainer { record, state: StoredState::default() }
    }

    fn ids(found: &FoundRecords) -> Vec<&str> {
        let mut ids: Vec<&str> = found.containers.iter().map(|stored| stored.record.id.as_str()).collect();
        ids.sort_unstable();
        ids
    }

    #[test]
    fn transient_records_are_lost_after_a_reboot() {
        let root = tempfile::tempdir().unwrap();
        let store = RecordStore::open(root.path(), &root.path().join("run")).unwrap();
        assert!(store.load().unwrap().is_first);
        store.mark_opened().unwrap();
        store.create_home("durable").unwrap();
        store.save(&stored("durable", false)).unwrap();
        store.save(&stored("transient", true)).unwrap();
        store.save(&stored("removing", true)).unwrap();
        store.begin_removal("removing").unwrap();
        store.save_volumes("transient", &["v".to_owned()]).unwrap();
        let found = store.load().unwrap();
        assert_eq!((found.is_first, ids(&found)), (false, vec!["durable", "transient"]));
        assert_eq!(found.removing[0].record.id, "removing");
        assert!(found.leftovers.is_empty());

        fs::remove_dir_all(root.path().join("run")).unwrap();
        let found = store.load().unwrap();
        assert_eq!((found.is_first, ids(&found)), (true, vec!["durable"]));
        assert_eq!(found.leftovers, [("transient".to_owned(), vec!["v".to_owned()])]);
    }

    #[test]
    fn files_of_a_container_are_kept_if_its_record_is_damaged() {
        let root = tempfile::tempdir().unwrap();
        let store = RecordStore::open(root.path(), &root.path().join("run")).unwrap();
        let newer = Record { version: RECORD_VERSION + 1, id: "newer".into(), ..Record::default() };
        let texts = [("cut", r#"{"version":1,"id":"c"#.to_owned()), ("newer", serde_json::to_string(&newer).unwrap())];
        for (id, text) in texts.iter().cloned().chain([("other", r#"{"version":1,"id":"x"}"#.to_owned())]) {
            fs::create_dir(store.durable_home(id)).unwrap();
            fs::write(store.durable_home(id).join(RECORD_FILE), text).unwrap();
        }
        fs::create_dir_all(store.durable_home("files").join("upper")).unwrap();
        fs::create_dir_all(store.durable_home("unfinished")).unwrap();
        fs::write(store.durable_home("unfinished").join("container.new"), "{").unwrap();
        assert!(ids(&store.load().unwrap()).is_empty());
        for (id, is_kept) in [("cut", true), ("newer", true), ("other", true), ("files", true), ("unfinished", false)] {
            assert_eq!(store.durable_home(id).exists(), is_kept, "{id}");
            assert_eq!(store.create_home(id).is_err(), is_kept, "a new container cannot replace {id}");
        }
    }

    #[test]
    fn container_with_a_damaged_state_file_is_treated_as_running() {
        let root = tempfile::tempdir().unwrap();
        let store = RecordStore::open(root.path(), &root.path().join("run")).unwrap();
        store.create_home("a").unwrap();
        store.save(&stored("a", false)).unwrap();
        assert_eq!(store.load().unwrap().containers[0].state.lifecycle, Lifecycle::default());
        fs::write(store.durable_home("a").join(STATE_FILE), "").unwrap();
        assert!(store.load().unwrap().containers[0].state.lifecycle.is_running());
        store.save_state("a", &StoredState::default(), true).unwrap();
        assert_eq!(store.load().unwrap().containers[0].state.lifecycle, Lifecycle::default());
    }

    #[test]
    fn transient_container_keeps_its_files_for_the_next_run() {
        let root = tempfile::tempdir().unwrap();
        let store = RecordStore::open(root.path(), &root.path().join("run")).unwrap();
        let first = root.path().join("first");
        fs::create_dir_all(first.join("upper/dir")).unwrap();
        fs::create_dir_all(first.join("work/incompat/volatile")).unwrap();
        let home = store.keep_files("a", &first).unwrap();
        assert!(home.join("upper/dir").exists() && !home.join("work").exists() && !first.exists());
    }
}
