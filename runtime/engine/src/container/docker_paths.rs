//! Redirects bind mounts of Docker's socket and data directory to those of this daemon.
//!
//! Records and specs keep the source as the user wrote it. Each start looks it up again. Paths are
//! compared as text, so a symbolic link still leads to Docker's own files.
//!
//! Earlier releases mounted these paths literally, so they can hold the data of a container or of a
//! service. Such a path stays literal for as long as it exists. `DATA/engine/literal-paths.json`
//! lists them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use skep_common::path::clean_path;
use skep_runtime::container::{Mount, MountSource};

use super::engine::Engine;
use super::record::Record;
use super::{ContainerError, Containers};
use crate::volume::{NewVolume, Volumes};

const DOCKER_SOCKETS: [&str; 2] = ["/run/docker.sock", "/var/run/docker.sock"];
const DOCKER_ROOT: &str = "/var/lib/docker";

/// The directories that have the same layout in Docker's data directory and in that of this daemon.
const VOLUMES: &str = "volumes";
const CONTAINERS: &str = "containers";

/// A file that every Docker engine creates in its data directory.
const ENGINE_FILE: &str = "volumes/metadata.db";

const LITERAL_FILE: &str = "engine/literal-paths.json";

/// The file or directory that a bind mount gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BindSource {
    /// The path as the user wrote it.
    Host(PathBuf),
    /// A path in a volume of this daemon.
    Volume(PathBuf),
    /// The socket or a directory of this daemon. It holds no data of the container.
    Daemon(PathBuf),
}

impl BindSource {
    /// Returns the path on this machine.
    #[must_use]
    pub(crate) fn into_path(self) -> PathBuf {
        let (Self::Host(path) | Self::Volume(path) | Self::Daemon(path)) = self;
        path
    }
}

/// A place in Docker's data directory that this daemon also has.
struct DataPath {
    /// The path below the data directory.
    relative: PathBuf,
    /// The first two components of `relative`, such as `volumes/NAME`. They decide for all paths below.
    head: PathBuf,
}

impl DataPath {
    /// Returns whether the path belongs to a single volume or container.
    fn is_in_entry(&self) -> bool {
        self.head.iter().count() == 2
    }

    fn volume(&self) -> Option<&str> {
        self.head.strip_prefix(VOLUMES).ok()?.to_str().filter(|name| !name.is_empty())
    }
}

#[derive(Debug)]
pub(super) struct DockerPaths {
    docker_root: PathBuf,
    data_dir: PathBuf,
    socket: PathBuf,
    /// The heads of the paths that stay literal.
    literal: Mutex<BTreeSet<PathBuf>>,
}

impl DockerPaths {
    pub(super) fn open(data_dir: &Path, run_dir: &Path) -> Result<Self, ContainerError> {
        let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let file = data_dir.join(LITERAL_FILE);
        let literal = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            content => content.and_then(|content| Ok(serde_json::from_slice(&content)?)),
        };
        let literal = literal.map_err(skep_common::disk::file_error::<ContainerError>("read", &file))?;
        let (data_dir, socket) = (absolute(data_dir), absolute(run_dir).join("docker.sock"));
        Ok(Self { docker_root: DOCKER_ROOT.into(), data_dir, socket, literal: Mutex::new(literal) })
    }

    fn data_path(&self, source: &Path) -> Option<DataPath> {
        let relative = Path::new(&clean_path(source.to_str()?)).strip_prefix(&self.docker_root).ok()?.to_owned();
        let is_shared = relative.iter().next().is_none_or(|first| first == VOLUMES || first == CONTAINERS);
        // The data directory of this daemon can be in Docker's place.
        (is_shared && !source.starts_with(&self.data_dir))
            .then(|| DataPath { head: relative.iter().take(2).collect(), relative })
    }

    fn has_docker_engine(&self) -> bool {
        self.docker_root.join(ENGINE_FILE).exists()
    }

    /// Returns whether a volume or a container exists only in Docker's data directory.
    fn is_only_dockers(&self, path: &DataPath, volumes: &Volumes) -> bool {
        let is_own = match path.volume() {
            Some(name) => volumes.get(name).is_ok(),
            None => self.data_dir.join(&path.head).exists(),
        };
        path.is_in_entry() && !is_own && self.docker_root.join(&path.head).exists()
    }

    fn stays_literal(&self, path: &DataPath, volumes: &Volumes) -> bool {
        let head = self.docker_root.join(&path.head);
        let is_listed = self.literal.lock().contains(&path.head);
        let volume = path.volume().and_then(|name| volumes.get(name).ok());
        let device = volume.as_ref().and_then(|volume| volume.options.get("device"));
        // A volume with `o=bind` can have its files in Docker's volume of the same name.
        let is_device = device.is_some_and(|device| Path::new(device).starts_with(&head));
        ((is_listed || is_device) && head.exists())
            || (self.is_only_dockers(path, volumes) && !self.has_docker_engine())
    }

    fn keep_literal(&self, path: &DataPath) -> io::Result<()> {
        let mut literal = self.literal.lock();
        if !literal.contains(&path.head) {
            let all: Vec<_> = literal.iter().chain([&path.head]).collect();
            skep_common::disk::replace(&self.data_dir.join(LITERAL_FILE), &serde_json::to_vec(&all)?, 0o600, true)?;
            literal.insert(path.head.clone());
        }
        Ok(())
    }

    /// Keeps the paths literal in which a container of an earlier release may have data. The next
    /// task of its service then finds this data, too.
    pub(super) fn adopt(&self, record: &Record) {
        let sources = record.config.spec.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Path { path, .. } if !record.redirects_docker_paths => self.data_path(path),
            _ => None,
        });
        for path in sources {
            let head = self.docker_root.join(&path.head);
            let has_data =
                if path.is_in_entry() { head.exists() } else { has_files(&head) && !self.has_docker_engine() };
            if has_data && let Err(error) = self.keep_literal(&path) {
                tracing::warn!(path = %head.display(), %error, "the list of literal paths cannot be stored");
            }
        }
    }

    fn find<'a>(&self, source: &Path, volumes: impl FnOnce() -> &'a Volumes) -> BindSource {
        if source.to_str().is_some_and(|text| DOCKER_SOCKETS.contains(&clean_path(text).as_str())) {
            return BindSource::Daemon(self.socket.clone());
        }
        match self.data_path(source).filter(|path| !self.stays_literal(path, volumes())) {
            Some(path) if path.volume().is_some() => BindSource::Volume(self.data_dir.join(path.relative)),
            Some(path) => BindSource::Daemon(self.data_dir.join(path.relative)),
            None => BindSource::Host(source.to_owned()),
        }
    }

    fn prepare<'a>(&self, source: &Path, may_create: bool, volumes: impl Fn() -> &'a Volumes) -> io::Result<PathBuf> {
        let refuse = |reason: String| Err(io::Error::other(reason));
        match (self.find(source, &volumes), self.data_path(source)) {
            (BindSource::Host(found), Some(path)) => self.keep_literal(&path).map(|()| found),
            (_, Some(path)) if self.is_only_dockers(&path, volumes()) => refuse(format!(
                "this path leads to Skep's files, but only Docker has {}; take it over with `skep migrate import`, \
                 or mount a symbolic link to this path",
                path.head.display()
            )),
            (BindSource::Daemon(found), None) if !found.exists() => {
                refuse("the daemon has no Docker socket; start it without --docker-socket none".to_owned())
            }
            // A collector of logs can be the first container of a node. The runtime then sets the mode.
            (BindSource::Daemon(found), _) if found == self.data_dir.join(CONTAINERS) => {
                fs::create_dir_all(&found).map(|()| found)
            }
            (BindSource::Daemon(found), _) if !found.exists() => {
                refuse(format!("this path leads to {}, which does not exist", found.display()))
            }
            (BindSource::Volume(found), Some(path)) => {
                // A bare directory among the volumes would count as a damaged volume.
                if let Some(name) = path.volume().filter(|name| may_create && volumes().get(name).is_err()) {
                    let volume = NewVolume { name: name.to_owned(), ..NewVolume::default() };
                    volumes().create(volume).map_err(io::Error::other)?;
                }
                Ok(found)
            }
            (found, _) => Ok(found.into_path()),
        }
    }

    /// Returns whether a source is in Docker's data directory, and has files there.
    fn has_dockers_files(&self, source: &Path) -> bool {
        self.data_path(source).is_some() && has_files(source)
    }
}

fn has_files(path: &Path) -> bool {
    path.is_file() || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some())
}

impl Engine {
    /// Returns the sources of the bind mounts that may be redirected. A container of an earlier
    /// release keeps every source that has files.
    fn redirectable<'a>(&self, record: &Record, mounts: &'a mut [Mount]) -> Vec<&'a mut PathBuf> {
        let sources = mounts.iter_mut().filter_map(|mount| match &mut mount.source {
            MountSource::Path { path, .. } => Some(path),
            _ => None,
        });
        sources.filter(|path| record.redirects_docker_paths || !self.docker_paths.has_dockers_files(path)).collect()
    }

    /// Replaces Docker's paths in the mounts of a run.
    pub(super) fn redirect_for_run(&self, record: &Record, mounts: &mut [Mount]) -> Result<(), ContainerError> {
        for source in self.redirectable(record, mounts) {
            if let Some(warning) = self.hidden_files_warning(source) {
                tracing::warn!(container.name = record.name, "{warning}");
            }
            let found = self.docker_paths.prepare(source, false, || self.machine.volumes());
            *source = found
                .map_err(|error| ContainerError::Invalid { reason: format!("mount {}: {error}", source.display()) })?;
        }
        Ok(())
    }

    /// Returns the mounts of a container as a run would have them.
    pub(super) fn redirected(&self, record: &Record, mut mounts: Vec<Mount>) -> Vec<Mount> {
        for source in self.redirectable(record, &mut mounts) {
            *source = self.docker_paths.find(source, || self.machine.volumes()).into_path();
        }
        mounts
    }

    fn hidden_files_warning(&self, source: &Path) -> Option<String> {
        let found = self.docker_paths.find(source, || self.machine.volumes()).into_path();
        (found != source && self.docker_paths.has_dockers_files(source)).then(|| {
            let (source, found) = (source.display(), found.display());
            format!("the mount of {source} shows {found}; for the files in Docker's place, mount a symbolic link to it")
        })
    }
}

impl Containers {
    /// Returns the file or directory that a new bind mount of `source` gets.
    #[must_use]
    pub fn bind_source(&self, source: &Path) -> BindSource {
        self.engine.docker_paths.find(source, || self.volumes())
    }

    /// Like [`Self::bind_source`], for a caller that checks or creates the result. With `may_create`,
    /// this call creates the missing volume of a path in a volume. It can block.
    ///
    /// # Errors
    /// If the source leads to something that is missing, and that no caller may create.
    pub fn prepare_bind_source(&self, source: &Path, may_create: bool) -> io::Result<PathBuf> {
        self.engine.docker_paths.prepare(source, may_create, || self.volumes())
    }

    /// Returns a warning if `source` has files that a bind mount of it does not show.
    #[must_use]
    pub fn bind_source_warning(&self, source: &Path) -> Option<String> {
        self.engine.hidden_files_warning(source)
    }
}

#[cfg(test)]
mod tests {
    use skep_runtime::container::{MountAccess, Propagation};

    use super::*;
    use crate::container::ContainerConfig;
    use crate::event::Events;

    struct PathsBed {
        dir: tempfile::TempDir,
        volumes: Volumes,
    }

    impl PathsBed {
        fn new(files: &[&str]) -> Self {
            let dir = tempfile::tempdir().unwrap();
            for file in files.iter().chain(&["skep/engine/file"]).map(|file| dir.path().join(file)) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "").unwrap();
            }
            Self { volumes: Volumes::open(&dir.path().join("skep"), Events::default()).unwrap(), dir }
        }

        fn at(&self, path: &str) -> PathBuf {
            self.dir.path().join(path)
        }

        fn open(&self) -> DockerPaths {
            DockerPaths {
                docker_root: self.at("docker"),
                ..DockerPaths::open(&self.at("skep"), &self.at("run")).unwrap()
            }
        }

        fn prepare(&self, source: &str) -> Result<PathBuf, String> {
            self.open().prepare(&self.at(source), true, || &self.volumes).map_err(|error| error.to_string())
        }

        fn create_volume(&self, name: &str) {
            self.volumes.create(NewVolume { name: name.to_owned(), ..NewVolume::default() }).unwrap();
        }
    }

    #[test]
    fn every_spelling_of_dockers_paths_is_redirected() {
        let bed = PathsBed::new(&[]);
        let paths = DockerPaths { docker_root: DOCKER_ROOT.into(), ..bed.open() };
        bed.create_volume("db");
        let daemon = |path| BindSource::Daemon(bed.at(path));
        for (source, expected) in [
            ("/var/run/docker.sock", daemon("run/docker.sock")),
            ("//run/./docker.sock/", daemon("run/docker.sock")),
            ("/var/lib/../run/docker.sock", daemon("run/docker.sock")),
            ("/var/lib/docker/", daemon("skep")),
            ("/var/lib/docker//volumes", daemon("skep/volumes")),
            ("/var/lib/docker/containers", daemon("skep/containers")),
            ("/var/lib/docker/volumes/db/_data/a", BindSource::Volume(bed.at("skep/volumes/db/_data/a"))),
        ] {
            assert_eq!(paths.find(Path::new(source), || &bed.volumes), expected, "{source}");
        }
        for source in ["/run", "/run/docker.sock2", "/var/lib/docker2", "/var/lib/docker/volumes/../app"] {
            assert_eq!(paths.find(Path::new(source), || &bed.volumes), BindSource::Host(source.into()));
        }
    }

    #[test]
    fn missing_source_is_never_created_in_dockers_place() {
        let bed = PathsBed::new(&[]);
        assert_eq!(bed.prepare("docker/volumes/new/_data"), Ok(bed.at("skep/volumes/new/_data")));
        assert!(bed.volumes.get("new").is_ok() && !bed.at("docker").exists());
        assert!(bed.prepare("docker/containers/app").unwrap_err().contains("does not exist"));
        assert!(bed.prepare("/run/docker.sock").unwrap_err().contains("--docker-socket none"));
    }

    #[test]
    fn volume_of_a_docker_engine_is_refused_until_skep_has_it() {
        let bed = PathsBed::new(&["docker/volumes/metadata.db", "docker/volumes/db/_data/rows"]);
        assert!(bed.prepare("docker/volumes/db/_data").unwrap_err().contains("only Docker has volumes/db"));
        bed.create_volume("db");
        assert_eq!(bed.prepare("docker/volumes/db/_data"), Ok(bed.at("skep/volumes/db/_data")));
    }

    #[test]
    fn data_in_dockers_place_stays_in_sight_after_a_volume_gets_its_name() {
        let bed = PathsBed::new(&["docker/volumes/app/rows"]);
        assert_eq!(bed.prepare("docker/volumes/app"), Ok(bed.at("docker/volumes/app")));
        bed.create_volume("app");
        assert_eq!(bed.prepare("docker/volumes/app/rows"), Ok(bed.at("docker/volumes/app/rows")));
        assert_eq!(bed.prepare("docker/volumes"), Ok(bed.at("skep/volumes")));
    }

    #[test]
    fn volume_that_a_release_has_mounted_stays_literal() {
        let bed = PathsBed::new(&["docker/volumes/metadata.db", "docker/volumes/db/_data/rows"]);
        bed.create_volume("db");
        let mut config = ContainerConfig::default();
        config.spec.mounts = Vec::from(["docker/volumes/db/_data", "docker/volumes"].map(|source| Mount {
            target: "/data".to_owned(),
            source: MountSource::Path { path: bed.at(source), subpath: String::new(), recursive: true },
            access: MountAccess::default(),
            propagation: Propagation::default(),
        }));
        let record = Record { config: config.into(), ..Record::default() };
        bed.open().adopt(&Record { redirects_docker_paths: true, ..record.clone() });
        assert_eq!(bed.prepare("docker/volumes/db/_data"), Ok(bed.at("skep/volumes/db/_data")));
        bed.open().adopt(&record);
        assert_eq!(bed.prepare("docker/volumes/db/_data"), Ok(bed.at("docker/volumes/db/_data")));
        assert_eq!(bed.prepare("docker/volumes"), Ok(bed.at("skep/volumes")));
    }
}
