//! The stored record of a container. The spec for the runtime and the attributes of events are
//! built from this record.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_common::path::clean_path;
use skep_runtime::ContainerSpec;
use skep_runtime::container::{Mount, MountAccess, MountSource, Propagation};
use skep_runtime::security::selinux::Relabel;

use super::mounts::depth;
use super::{ContainerConfig, VolumeMount};

/// Version of the stored records. A daemon skips records with a newer version.
pub(super) const RECORD_VERSION: u32 = 1;

/// The persistent settings of a container. Only a user changes them; a start or an exit does not.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) version: u32,
    pub(super) id: String,
    pub(super) name: String,
    pub(super) config: Arc<ContainerConfig>,
    /// Digest of the image's configuration. It is stored because the name of the image can later
    /// refer to another image.
    pub(super) image_id: String,
    /// The program and its arguments, including the image's defaults.
    pub(super) command: Vec<String>,
    /// The shell of the image. It runs the health checks that are shell commands.
    pub(super) shell: Vec<String>,
    /// Number of the signal that stops the program.
    pub(super) stop_signal: i32,
    /// Directories with the files of the volumes, in the order of `config.volumes`. This field is
    /// not stored, because the daemon looks up the directories again at each start.
    #[serde(skip)]
    pub(super) volume_dirs: Vec<PathBuf>,
    /// Generated names of the container's anonymous volumes.
    pub(super) anonymous_volumes: Vec<String>,
    pub(super) created_ns: u64,
    /// Whether the container is lost after a reboot.
    pub(super) is_transient: bool,
    /// `false` for a container of a release that has mounted Docker's paths literally.
    pub(super) redirects_docker_paths: bool,
}

impl Record {
    /// Returns the names of the container's volumes, in the order of `config.volumes`.
    pub(super) fn volume_names(&self) -> Vec<String> {
        self.config.volumes.iter().map(|volume| volume.name.clone()).collect()
    }

    /// Returns the program of the health check with its arguments, or `None` if the container has
    /// no health check.
    pub(super) fn check_command(&self) -> Option<Vec<String>> {
        self.config.health.as_ref()?.command(&self.shell)
    }

    /// Returns the runtime's spec for the next run. `volume_dirs` are the directories of the
    /// volumes, in the order of `config.volumes`. The mounts are sorted, so that a mount at `/srv`
    /// comes before a mount at `/srv/data`.
    pub(super) fn run_spec(&self, home: Option<PathBuf>, volume_dirs: Vec<PathBuf>) -> ContainerSpec {
        let mut spec = self.config.spec.clone();
        spec.name.clone_from(&self.name);
        spec.log_extras.image_name = std::mem::replace(&mut spec.image, self.image_id.clone());
        spec.home = home;
        // Ports are exclusive except for swarm tasks, because several tasks of a service can
        // publish the same host port.
        spec.ports.iter_mut().for_each(|port| port.is_exclusive = !self.has_early_run());
        let volumes = self.config.volumes.iter().zip(volume_dirs).map(|(volume, path)| Mount {
            target: volume.target.clone(),
            source: MountSource::Path { path, subpath: volume.subpath.clone(), recursive: true },
            access: volume.access,
            propagation: Propagation::default(),
        });
        spec.mounts.extend(volumes);
        // As in Docker, give a volume the shared SELinux label, which lets all containers use it.
        // The mount option `:Z` overrides this default.
        for volume in &self.config.volumes {
            spec.relabel.entry(clean_path(&volume.target)).or_insert(Relabel::Shared);
        }
        spec.mounts.sort_by_key(|mount| depth(&mount.target));
        spec
    }

    /// Returns the attributes that all events of the container have.
    pub(super) fn attributes(&self) -> BTreeMap<String, String> {
        let own = [("image", &self.config.spec.image), ("name", &self.name)];
        let own = own.map(|(key, value)| (key.to_owned(), value.clone()));
        self.config.spec.labels.clone().into_iter().chain(own).collect()
    }

    /// Returns whether the engine creates the container in the runtime during `create`, instead of
    /// waiting for `start`. This is true only for swarm tasks.
    pub(super) fn has_early_run(&self) -> bool {
        self.is_transient && !self.config.auto_remove
    }

    /// Returns the name and the event attributes of each volume. They are used for the events
    /// `mount` and `unmount`.
    pub(super) fn volume_events(&self, is_mount: bool) -> Vec<(String, BTreeMap<String, String>)> {
        let event = |volume: &VolumeMount| {
            let driver = if volume.driver.is_empty() { "local" } else { &volume.driver };
            let mut attributes = vec![("container", self.id.clone()), ("driver", driver.to_owned())];
            if is_mount {
                let is_writable = volume.access == MountAccess::Writable;
                attributes.extend([
                    ("destination", volume.target.clone()),
                    ("propagation", String::new()),
                    ("read/write", is_writable.to_string()),
                ]);
            }
            (volume.name.clone(), attributes.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
        };
        self.config.volumes.iter().map(event).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> Record {
        let volume = VolumeMount { name: "data".into(), target: "/srv/data".into(), ..VolumeMount::default() };
        let bind = |target: &str| Mount {
            target: target.to_owned(),
            source: MountSource::Tmpfs { options: String::new() },
            access: MountAccess::default(),
            propagation: Propagation::default(),
        };
        let labels = BTreeMap::from([("name".to_owned(), "label".to_owned()), ("k".to_owned(), "v".to_owned())]);
        let mounts = vec![bind("/srv/data/inner"), bind("/srv")];
        let spec = ContainerSpec { image: "web:1".into(), labels, mounts, ..ContainerSpec::default() };
        let config = ContainerConfig { spec, volumes: vec![volume], ..ContainerConfig::default() };
        Record { name: "web".into(), image_id: "sha256:1".into(), config: config.into(), ..Record::default() }
    }

    #[test]
    fn parent_directories_are_mounted_before_their_subdirectories() {
        let spec = record().run_spec(None, vec!["/volumes/data".into()]);
        assert_eq!((spec.name.as_str(), spec.image.as_str()), ("web", "sha256:1"));
        assert_eq!(spec.log_extras.image_name, "web:1");
        let targets: Vec<&str> = spec.mounts.iter().map(|mount| mount.target.as_str()).collect();
        assert_eq!(targets, ["/srv", "/srv/data", "/srv/data/inner"]);
    }

    #[test]
    fn events_contain_the_labels_of_the_container() {
        let attributes = record().attributes();
        let expected = [("image", "web:1"), ("k", "v"), ("name", "web")];
        assert_eq!(attributes, expected.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    }

    #[test]
    fn event_for_a_mounted_volume_contains_the_mount_point() {
        let mount = &record().volume_events(true)[0];
        assert_eq!((mount.0.as_str(), mount.1["destination"].as_str()), ("data", "/srv/data"));
        assert_eq!((mount.1["driver"].as_str(), mount.1["read/write"].as_str()), ("local", "true"));
        assert_eq!(record().volume_events(false)[0].1.len(), 2);
    }

    #[test]
    fn container_record_survives_a_round_trip() {
        let text = serde_json::to_string(&record()).unwrap();
        let read: Record = serde_json::from_str(&text).unwrap();
        assert_eq!((read.config, read.name), (record().config, record().name));
        assert_eq!(serde_json::from_str::<Record>("{}").unwrap().version, 0, "old records may have fewer fields");
    }
}
