//! The mounts, secrets and configs in the spec of a service.

use serde::Deserialize;
use serde::de::IgnoredAny;
use skep_proto::model::ObjectId;
use skep_proto::pb;

use super::fields::{DriverBody, TextMap, choice, refuse_if, unless_default};
use crate::error::HttpError;
use crate::model::swarm::container::file_target;

/// A mount in a service spec. Docker's `Consistency` field is omitted, because it has no effect on
/// Linux.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ServiceMountBody {
    r#type: String,
    source: String,
    target: String,
    read_only: bool,
    bind_options: BindBody,
    volume_options: VolumeBody,
    image_options: ImageBody,
    tmpfs_options: TmpfsBody,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct BindBody {
    propagation: String,
    non_recursive: bool,
    create_mountpoint: bool,
    read_only_non_recursive: bool,
    read_only_force_recursive: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct VolumeBody {
    no_copy: bool,
    labels: TextMap,
    subpath: String,
    driver_config: DriverBody,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ImageBody {
    subpath: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TmpfsBody {
    size_bytes: u64,
    mode: u32,
    /// Each option is a name, or a name and a value.
    options: Vec<Vec<String>>,
}

impl ServiceMountBody {
    /// Converts the mount. Fields that Docker does not know come from the stored mount with the
    /// same target.
    pub(super) fn apply(self, stored: &[pb::Mount]) -> Result<pb::Mount, HttpError> {
        use pb::MountKind::{Bind, Image, Tmpfs, Volume};
        let kinds = [("bind", Bind), ("volume", Volume), ("tmpfs", Tmpfs), ("image", Image)];
        let kind = choice("mount type", &self.r#type, &kinds)?;
        let same = stored.iter().find(|mount| mount.target == self.target && mount.kind() == kind);
        let mut mount = same.cloned().unwrap_or_default();
        mount.set_kind(kind);
        (mount.source, mount.target, mount.read_only) = (self.source, self.target, self.read_only);
        let (bind, volume, tmpfs) = (self.bind_options, self.volume_options, self.tmpfs_options);
        mount.subpath = if volume.subpath.is_empty() { self.image_options.subpath } else { volume.subpath };
        let bind = pb::BindOptions {
            propagation: bind.propagation,
            non_recursive: bind.non_recursive,
            create_source: bind.create_mountpoint,
            read_only_non_recursive: bind.read_only_non_recursive,
            read_only_force_recursive: bind.read_only_force_recursive,
        };
        let volume = pb::VolumeOptions {
            no_copy: volume.no_copy,
            labels: volume.labels,
            driver: volume.driver_config.name,
            driver_options: volume.driver_config.options,
        };
        let options = tmpfs.options.iter().map(|option| option.join("=")).collect();
        replace_options(&mut mount.bind, bind);
        replace_options(&mut mount.volume, volume);
        replace_options(&mut mount.tmpfs, pb::TmpfsOptions { size_bytes: tmpfs.size_bytes, mode: tmpfs.mode, options });
        Ok(mount)
    }
}

/// Replaces `stored` with `new` if they differ. `None` counts as equal to the default options.
fn replace_options<T: Clone + Default + PartialEq>(stored: &mut Option<T>, new: T) {
    if stored.clone().unwrap_or_default() != new {
        *stored = unless_default(new);
    }
}

/// The reference to a secret or a config.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct FileReferenceBody {
    secret_id: String,
    secret_name: String,
    config_id: String,
    config_name: String,
    file: Option<FileBody>,
    runtime: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct FileBody {
    name: String,
    uid: String,
    gid: String,
    mode: u32,
}

impl FileReferenceBody {
    /// Converts the reference. Fields that Docker does not know come from the stored reference with
    /// the same name and target.
    pub(super) fn apply(self, stored: &[pb::FileReference]) -> Result<pb::FileReference, HttpError> {
        refuse_if(self.runtime.is_some(), "a config with the target Runtime", "only Windows uses it")?;
        let (id, name) = (self.secret_id + &self.config_id, self.secret_name + &self.config_name);
        let missing = || HttpError::invalid(format!("the reference to {name:?} needs the field File"));
        let file = self.file.ok_or_else(missing)?;
        let same = stored.iter().find(|stored| stored.name == name && file_target(stored) == file.name);
        let mut reference =
            same.cloned().unwrap_or_else(|| pb::FileReference { target: file.name, ..Default::default() });
        if !id.is_empty() {
            let invalid = |_| HttpError::invalid(format!("invalid id {id:?} in the reference to {name:?}"));
            reference.id = id.parse::<ObjectId>().map_err(invalid)?.to_bytes();
        }
        for (stored, new) in [(&mut reference.uid, file.uid), (&mut reference.gid, file.gid)] {
            if !(stored.is_empty() && new == "0") {
                *stored = new;
            }
        }
        (reference.name, reference.mode) = (name, file.mode);
        Ok(reference)
    }
}
