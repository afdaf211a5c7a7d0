//! Reports the owners of empty volumes, and creates the empty volumes of lost nodes with theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use skep_engine::volume::{NewVolume, Volumes};
use skep_proto::model::MountKind;
use skep_proto::model::data_mark::{DataContent, DataMark};
use skep_proto::pb::DirectoryOwner;
use tokio::task::spawn_blocking;

use super::Inventory;
use crate::executor::template::expand;
use crate::order::TaskOrder;
use crate::sys::ExecError;

/// The owner and the mode of a new volume.
const NEW: DirectoryOwner = DirectoryOwner { uid: 0, gid: 0, mode: 0o755 };

const PERMISSION_BITS: u32 = 0o7777;

/// Returns the owners of the empty volumes among `bound` that do not look new.
pub(super) fn of_empty_volumes(
    volumes: &Volumes,
    bound: &BTreeSet<&str>,
    marks: &BTreeMap<String, DataMark>,
) -> BTreeMap<String, DirectoryOwner> {
    let read = |name: &str| {
        marks.get(name).filter(|mark| mark.content == DataContent::Empty)?;
        let volume = volumes.get(name).ok().filter(|volume| volume.options.is_empty())?;
        let found = fs::metadata(volume.path).ok()?;
        let owner = DirectoryOwner { uid: found.uid(), gid: found.gid(), mode: found.mode() & PERMISSION_BITS };
        (owner != NEW).then(|| (name.to_owned(), owner))
    };
    bound.iter().copied().filter_map(read).collect()
}

/// Creates a volume with this owner, unless it exists.
fn create(volumes: &Volumes, request: NewVolume, owner: DirectoryOwner) -> io::Result<()> {
    if volumes.get(&request.name).is_ok() {
        return Ok(());
    }
    let volume = volumes.create(request).map_err(io::Error::other)?;
    chown(&volume.path, Some(owner.uid), Some(owner.gid))?;
    fs::set_permissions(&volume.path, Permissions::from_mode(owner.mode & PERMISSION_BITS))
}

impl Inventory {
    /// Creates the volumes of a task that were empty on a lost node.
    pub(super) async fn create_lost_volumes(&self, order: &TaskOrder, hostname: &str) -> Result<(), ExecError> {
        // The creation of the container reports an invalid template.
        let text = |template: &str| expand(template, order, hostname).unwrap_or_default();
        for mount in &order.template.spec.container.mounts {
            let MountKind::Volume(options) = &mount.kind else { continue };
            let name = text(&mount.source);
            let owner = self.0.lost_owners.lock().get(&name).copied();
            let Some(owner) = owner.filter(|_| options.driver_options.is_empty()) else { continue };
            let labels = options.labels.iter().map(|(key, value)| (key.clone(), text(value))).collect();
            let request = NewVolume { name, driver: options.driver.clone(), labels, ..NewVolume::default() };
            let volumes = self.0.containers.volumes().clone();
            let created = spawn_blocking(move || create(&volumes, request, owner)).await;
            created
                .map_err(io::Error::other)
                .flatten()
                .map_err(|error| ExecError::of_node("create a volume", error))?;
        }
        Ok(())
    }
}
