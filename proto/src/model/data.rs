//! The data of tasks: which volumes and host paths a spec mounts, and which of them a node has.
//!
//! A *source* is the name of a volume or an absolute path. Volume names contain no slash, so one
//! string identifies both. The anonymous volume for a `VOLUME` of an image has another name on each node,
//! so its source is an [`ImageVolumeSource`], and a node lists it only among its marks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use skep_common::kept_volume::{KEPT_PATH, KEPT_SERVICE_ID};

use super::data_mark::{DELETED_MAX, DataMarks};
use super::id::ServiceId;
use super::mount::{Mount, MountKind, clean_path};
use super::spec::{Mode, ServiceSpec, TaskSpec};
use super::stack::{IMAGE_LABEL, NAMESPACE_LABEL};
use super::template::{Piece, Placeholder, pieces};
pub use crate::pb::DataKind;

/// The label that tells a node that a template belongs to a job. No stored service has it.
pub const JOB_LABEL: &str = "skep.template.job";

/// Like [`JOB_LABEL`], for a service with several replicas.
pub const REPLICAS_LABEL: &str = "skep.template.replicas";

/// The paths that describe a machine. They hold no data of an application.
const SYSTEM_PATHS: [&str; 7] = ["/proc", "/sys", "/dev", "/run", "/var/run", "/etc/localtime", "/etc/timezone"];

/// The filesystem types that keep their files on other machines. *Source:* the kernel's `fs/`
/// directory, and the makers of Lustre, GPFS and BeeGFS.
const SHARED_FILESYSTEMS: &str =
    "nfs nfs4 cifs smb3 ceph glusterfs fuse 9p virtiofs afs autofs gfs2 ocfs2 orangefs pvfs2 lustre gpfs beegfs";

impl DataKind {
    /// Returns whether the node has data of its own.
    #[must_use]
    pub fn is_local(self) -> bool {
        matches!(self, Self::Local | Self::Created)
    }
}

/// A node's report on its volumes, and on the host paths that services mount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeData {
    /// Whether `volumes` lists all named volumes. It is `false` for an older agent, and for a node
    /// with too many volumes.
    pub is_complete: bool,
    /// The named volumes.
    pub volumes: BTreeMap<String, DataKind>,
    /// The answers for the paths about which the managers have asked.
    pub paths: BTreeMap<String, DataKind>,
    /// The stacks after which volumes are named, by the labels of these volumes. The name
    /// `shop_eu_data` alone fits both `shop` and `shop_eu`.
    pub stacks: BTreeSet<String>,
    /// The identities of the volumes and paths.
    pub marks: DataMarks,
}

impl NodeData {
    /// Returns what the node has under this name, or `None` if the node has not said so.
    #[must_use]
    pub fn kind(&self, source: &str) -> Option<DataKind> {
        if is_path(source) {
            return self.paths.get(source).copied();
        }
        if image_volume_path(source).is_some() && self.marks.sources.contains_key(source) {
            return Some(DataKind::Local);
        }
        let is_missing = self.is_complete && !source.contains("{{");
        self.volumes.get(source).copied().or(is_missing.then_some(DataKind::Missing))
    }

    /// Returns the sources that exist on the node.
    pub fn sources(&self) -> impl Iterator<Item = (&String, DataKind)> {
        let all = self.volumes.iter().chain(&self.paths).map(|(source, kind)| (source, *kind));
        let of_images = self.marks.sources.keys().filter(|source| image_volume_path(source).is_some());
        all.filter(|(_, kind)| *kind != DataKind::Missing).chain(of_images.map(|source| (source, DataKind::Local)))
    }

    /// Returns whether the node reports the first file of a copy before the end of its task.
    #[must_use]
    pub fn reports_first_writes(&self) -> bool {
        self.marks.first_writes.as_ref().is_some_and(|it| !it.is_inspected)
    }

    /// Drops entries until the names in each list fit into `bytes_max`.
    pub fn truncate(&mut self, bytes_max: usize) {
        let volumes = self.volumes.len();
        let fits = |bytes: &mut usize, name: &str| {
            *bytes += name.len() + 8;
            *bytes <= bytes_max
        };
        let [volume_bytes, path_bytes, stack_bytes, image_bytes] = &mut [0; 4];
        self.volumes.retain(|name, _| fits(volume_bytes, name));
        self.paths.retain(|path, _| fits(path_bytes, path));
        self.stacks.retain(|name| fits(stack_bytes, name));
        self.marks.sources.retain(|name, _| match image_volume_path(name) {
            Some(_) => fits(image_bytes, name),
            None => self.volumes.contains_key(name) || self.paths.contains_key(name),
        });
        self.marks.owners.retain(|name, _| self.volumes.contains_key(name));
        if let Some(first_writes) = &mut self.marks.first_writes {
            first_writes.unwritten.retain(|source| fits(image_bytes, source));
            first_writes.written.retain(|source, volumes| {
                *image_bytes += volumes.size();
                fits(image_bytes, source)
            });
        }
        let mut replica_bytes = 0;
        self.marks.named_after.retain(|replica, _| fits(&mut replica_bytes, replica));
        let mut covered_bytes = 0;
        self.marks
            .covered
            .retain(|it| fits(&mut covered_bytes, &[&it.task, &it.target, it.newer(), it.changed()].concat()));
        self.marks.deleted.drain(..self.marks.deleted.len().saturating_sub(DELETED_MAX));
        self.marks.kept_for = self.marks.kept_for.iter().copied().take(bytes_max / 64).collect();
        self.marks.given_up = std::mem::take(&mut self.marks.given_up).into_iter().take(DELETED_MAX).collect();
        self.is_complete &= self.volumes.len() == volumes;
    }
}

/// Maximum size of the volume names in a [`NodeData`], and also of its paths. Some thousand names
/// fit. The managers treat further sources as unknown.
pub const DATA_BYTES_MAX: usize = 256 << 10;

/// A mount whose source can hold data that outlives a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataMount {
    /// The volume or path. It can contain placeholders.
    pub source: String,
    /// Whether tasks can write to it.
    pub is_written: bool,
    /// Whether each slot has a source of its own.
    pub is_per_slot: bool,
    /// Whether a node creates the source if it is missing.
    pub is_created: bool,
    /// Whether the source is a volume without the label of a stack.
    pub is_unlabelled: bool,
}

impl DataMount {
    fn of(mount: &Mount) -> Option<Self> {
        let (source, is_created, is_unlabelled) = match &mount.kind {
            MountKind::Bind(options) => (clean_path(&mount.source), options.create_source, false),
            MountKind::Volume(options) => {
                let option = |key: &str| options.driver_options.get(key).map_or("", String::as_str);
                match volume_storage(option("type"), option("o"), option("device")) {
                    VolumeStorage::Own => (mount.source.clone(), true, !options.labels.contains_key(NAMESPACE_LABEL)),
                    VolumeStorage::Path(path) => (clean_path(path), false, false),
                    VolumeStorage::Shared => return None,
                }
            }
            MountKind::Tmpfs(_) | MountKind::Image => return None,
        };
        let parts = if source.contains("{{") { pieces(&source).ok()? } else { Vec::new() };
        let has = |placeholder| parts.contains(&Piece::Value(placeholder));
        let is_temporary = source.is_empty() || has(Placeholder::TaskId) || has(Placeholder::TaskName);
        let is_per_slot = has(Placeholder::TaskSlot) || has(Placeholder::TaskIndex);
        (!is_temporary && !is_system_path(Path::new(&source))).then_some(Self {
            source,
            is_written: !mount.read_only,
            is_per_slot,
            is_created,
            is_unlabelled,
        })
    }

    /// Returns the source of one slot. A source that depends on the node keeps its placeholders, so
    /// no node reports it.
    #[must_use]
    pub fn source_of(&self, service: ServiceId, spec: &ServiceSpec, slot: u32) -> String {
        let value = |piece| match piece {
            Piece::Text(text) => Some(text),
            Piece::Value(Placeholder::ServiceId) => Some(service.to_string()),
            Piece::Value(Placeholder::ServiceName) => Some(spec.name.to_string()),
            Piece::Value(Placeholder::ServiceLabel(key)) => Some(spec.labels.get(&key).cloned().unwrap_or_default()),
            Piece::Value(Placeholder::TaskSlot) if !spec.mode.is_global() => Some(slot.to_string()),
            Piece::Value(Placeholder::TaskIndex) => Some(slot.saturating_sub(1).to_string()),
            Piece::Value(_) => None,
        };
        let expanded = pieces(&self.source).ok().and_then(|all| all.into_iter().map(value).collect());
        expanded.unwrap_or_else(|| self.source.clone())
    }

    /// Returns whether a Compose file has declared the volume as external. `docker stack deploy` and
    /// `skep stack deploy` give all other volumes the label of their stack.
    #[must_use]
    pub fn is_external(&self, spec: &ServiceSpec) -> bool {
        let is_deployed = [NAMESPACE_LABEL, IMAGE_LABEL].iter().all(|label| spec.labels.contains_key(*label));
        is_deployed && self.is_unlabelled && !self.source.contains("{{")
    }
}

/// The place where a volume keeps its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeStorage<'a> {
    /// On the node, under the name of the volume.
    Own,
    /// In this directory of the node.
    Path(&'a str),
    /// On a file server, or only in memory.
    Shared,
}

/// Returns where a volume with the driver options `type`, `o` and `device` keeps its files.
#[must_use]
pub fn volume_storage<'a>(filesystem: &str, options: &str, device: &'a str) -> VolumeStorage<'a> {
    if options.split(',').any(|option| matches!(option, "bind" | "rbind")) {
        VolumeStorage::Path(device)
    } else if filesystem == "tmpfs" || is_shared_filesystem(filesystem) {
        VolumeStorage::Shared
    } else {
        VolumeStorage::Own
    }
}

/// Returns whether a filesystem type, such as `nfs4` or `fuse.glusterfs`, is shared storage.
#[must_use]
pub fn is_shared_filesystem(filesystem: &str) -> bool {
    let family = filesystem.split('.').next().unwrap_or_default();
    !family.is_empty() && SHARED_FILESYSTEMS.split(' ').any(|known| known == family)
}

/// Returns whether a path describes the machine, and so holds no data of an application.
#[must_use]
pub fn is_system_path(path: &Path) -> bool {
    SYSTEM_PATHS.iter().any(|system| path.starts_with(system))
}

/// Returns whether an application can do without its files at this path. *Source:* the Filesystem
/// Hierarchy Standard.
#[must_use]
pub fn is_disposable(path: &Path) -> bool {
    is_system_path(path)
        || ["/tmp", "/var/tmp", "/var/cache", "/var/lock", "/var/log"].iter().any(|it| path.starts_with(it))
}

/// Returns whether a machine may replace or empty this directory at each boot. It then has no mark and no claim.
#[must_use]
pub fn is_temporary(path: &Path) -> bool {
    ["/tmp", "/var/tmp"].map(Path::new).contains(&path)
}

/// Returns whether a source is a host path and not a volume.
#[must_use]
pub fn is_path(source: &str) -> bool {
    source.starts_with('/')
}

/// The source of the anonymous volumes that a service has at a `VOLUME` of its image. Its text is `:SERVICE-ID:PATH`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageVolumeSource<'a> {
    /// The service whose tasks have the volumes.
    pub service: ServiceId,
    /// The path in the container.
    pub path: &'a str,
}

impl<'a> ImageVolumeSource<'a> {
    /// Returns `None` for a named volume and for a host path.
    #[must_use]
    pub fn parse(source: &'a str) -> Option<Self> {
        let (service, path) = Self::split(source)?;
        Some(Self { service: service.parse().ok()?, path })
    }

    /// Reads the labels that a node has given to such a volume.
    #[must_use]
    pub fn from_labels(labels: &'a BTreeMap<String, String>) -> Option<Self> {
        Some(Self { service: labels.get(KEPT_SERVICE_ID)?.parse().ok()?, path: labels.get(KEPT_PATH)? })
    }

    fn split(source: &str) -> Option<(&str, &str)> {
        source.strip_prefix(':')?.split_once(':')
    }
}

impl fmt::Display for ImageVolumeSource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, ":{}:{}", self.service, self.path)
    }
}

/// Returns the source that stands for the anonymous volume of a service at a `VOLUME` of its image.
#[must_use]
pub fn image_volume_source(service: ServiceId, path: &str) -> String {
    ImageVolumeSource { service, path }.to_string()
}

/// Returns the path in the container, if a source comes from [`image_volume_source`].
#[must_use]
pub fn image_volume_path(source: &str) -> Option<&str> {
    ImageVolumeSource::split(source).map(|(_, path)| path)
}

/// Returns the name of a source for a message, such as `volume data` or `path /srv/data`.
#[must_use]
pub fn source_text(source: &str) -> String {
    if let Some(path) = image_volume_path(source) {
        return format!("anonymous volume {}", path.escape_debug());
    }
    format!("{} {}", if is_path(source) { "path" } else { "volume" }, source.escape_debug())
}

impl Mode {
    /// Returns whether a service has at most one slot.
    #[must_use]
    pub fn is_single(self) -> bool {
        matches!(self, Self::Replicated { replicas: ..=1 } | Self::ReplicatedJob { total_completions: ..=1, .. })
    }
}

impl TaskSpec {
    /// Returns the mounts that can hold data.
    pub fn data_mounts(&self) -> impl Iterator<Item = DataMount> + '_ {
        self.container.mounts.iter().filter_map(DataMount::of)
    }

    /// Returns the mounts that can hold data, each with its path in the container.
    pub fn data_targets(&self) -> impl Iterator<Item = (DataMount, &str)> {
        self.container.mounts.iter().filter_map(|mount| Some((DataMount::of(mount)?, mount.target.as_str())))
    }

    /// Returns whether each slot has a volume or a host path of its own.
    #[must_use]
    pub fn has_slot_data(&self) -> bool {
        self.data_mounts().any(|mount| mount.is_per_slot)
    }

    /// Returns the mounts that bind a slot to a node: those of the slot alone, and all that a single
    /// replica writes.
    pub fn owned_mounts(&self, mode: Mode) -> impl Iterator<Item = DataMount> + '_ {
        let binds = move |mount: &DataMount| mount.is_per_slot || (mount.is_written && mode.is_single());
        self.data_mounts().filter(move |mount| !mode.is_global() && binds(mount))
    }
}

#[cfg(test)]
mod tests {
    use super::super::mount::{BindOptions, VolumeOptions};
    use super::*;

    fn volume(name: &str, options: &[(&str, &str)]) -> Mount {
        let driver_options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let kind = MountKind::Volume(VolumeOptions { driver_options, ..VolumeOptions::default() });
        Mount { kind, source: name.to_owned(), ..Mount::default() }
    }

    fn bind(path: &str) -> Mount {
        Mount { kind: MountKind::Bind(BindOptions::default()), source: path.to_owned(), ..Mount::default() }
    }

    #[test]
    fn only_the_source_of_an_image_volume_has_a_service_and_a_path() {
        let source = ImageVolumeSource { service: ServiceId::new(36), path: "/a:b" };
        assert_eq!(source.to_string(), ":0000000000000000000000010:/a:b");
        assert_eq!(ImageVolumeSource::parse(&source.to_string()), Some(source));
        for other in ["", "data", "/srv/:a:b", ":web:/data"] {
            assert_eq!(ImageVolumeSource::parse(other), None, "{other}");
        }
    }

    #[test]
    fn only_mounts_that_outlive_a_task_on_its_node_hold_data() {
        let table = [
            (volume("data", &[]), Some("data")),
            (volume("data", &[("type", "ext4"), ("device", "/dev/sdb")]), Some("data")),
            (volume("data", &[("type", "none"), ("o", "rw,bind"), ("device", "/srv/db/")]), Some("/srv/db")),
            (volume("data", &[("type", "nfs4")]), None),
            (volume("data", &[("type", "fuse.glusterfs")]), None),
            (volume("data", &[("type", "tmpfs")]), None),
            (volume("", &[]), None),
            (volume("scratch-{{.Task.ID}}", &[]), None),
            (bind("/srv//db/../pg"), Some("/srv/pg")),
            (bind("/running"), Some("/running")),
            (bind("/var/run/docker.sock"), None),
            (bind("/etc/localtime"), None),
        ];
        for (mount, source) in table {
            assert_eq!(DataMount::of(&mount).map(|found| found.source).as_deref(), source, "{mount:?}");
        }
    }

    #[test]
    fn volume_is_missing_only_if_the_list_of_the_node_is_complete() {
        let volumes = ["a", "b"].map(|name| (name.to_owned(), DataKind::Local)).into();
        let mut data = NodeData { is_complete: true, volumes, ..NodeData::default() };
        assert_eq!(
            ["b", "c", "/c"].map(|source| data.kind(source)),
            [Some(DataKind::Local), Some(DataKind::Missing), None]
        );
        data.truncate(10);
        assert_eq!(["a", "b"].map(|source| data.kind(source)), [Some(DataKind::Local), None]);
    }
}
