//! The mounts, secrets and configs in the spec of a service.

use serde::de::IgnoredAny;
use skep_proto::model::ObjectId;
use skep_proto::pb;
use skep_proto::pb::MountKind::{Bind, Image, Tmpfs, Unspecified, Volume};

use super::body::{JsonBody, bodies, or_empty};
use super::fields::{BodyError, DriverBody, Keywords, TextMap, choice, keyword, refuse_if, unless_default};
use super::parts::{id_text, or_null};

const KINDS: Keywords<pb::MountKind> = &[("bind", Bind), ("volume", Volume), ("tmpfs", Tmpfs), ("image", Image)];

bodies! {
    /// A mount in a service spec. Docker's `Consistency` field is omitted, because it has no effect
    /// on Linux.
    pub(super) struct ServiceMountBody for mount: pb::Mount {
        r#type: String => keyword(mount.kind(), KINDS),
        source: String | null = source,
        target: String = target,
        read_only: bool | null = read_only,
        bind_options: Option<BindBody> | null =>
            [Bind, Unspecified].contains(&mount.kind()).then(|| or_empty(&mount.bind)),
        volume_options: Option<VolumeBody> | null => (mount.kind() == Volume).then(|| VolumeBody::of_mount(mount)),
        image_options: Option<ImageBody> | null => (mount.kind() == Image).then(|| ImageBody::of(mount)),
        tmpfs_options: Option<TmpfsBody> | null => (mount.kind() == Tmpfs).then(|| or_empty(&mount.tmpfs)),
    }

    struct BindBody for options: pb::BindOptions {
        propagation: String | null = propagation,
        non_recursive: bool | null = non_recursive,
        create_mountpoint: bool | null = create_source,
        read_only_non_recursive: bool | null = read_only_non_recursive,
        read_only_force_recursive: bool | null = read_only_force_recursive,
    }

    struct VolumeBody for options: pb::VolumeOptions {
        no_copy: bool | null = no_copy,
        labels: TextMap | null = labels,
        subpath: String | null => String::new(),
        driver_config: DriverBody | null =>
            DriverBody { name: options.driver.clone(), options: options.driver_options.clone() },
    }

    struct ImageBody for mount: pb::Mount {
        subpath: String | null => mount.subpath.clone(),
    }

    struct TmpfsBody for tmpfs: pb::TmpfsOptions {
        size_bytes: u64 | null = size_bytes,
        mode: u32 | null = mode,
        /// Each option is a name, or a name and a value.
        options: Vec<Vec<String>> | null =>
            tmpfs.options.iter().map(|option| option.splitn(2, '=').map(str::to_owned).collect()).collect(),
    }

    /// The reference to a secret or a config.
    pub(super) struct FileReferenceBody for file: pb::FileReference {
        #[serde(skip_serializing_if = "Option::is_none")]
        secret_id as "SecretID": Option<String> => None,
        #[serde(skip_serializing_if = "Option::is_none")]
        secret_name: Option<String> => None,
        #[serde(skip_serializing_if = "Option::is_none")]
        config_id as "ConfigID": Option<String> => None,
        #[serde(skip_serializing_if = "Option::is_none")]
        config_name: Option<String> => None,
        file: Option<FileBody> => Some(FileBody::of(file)),
    } + request_only {
        runtime: Option<IgnoredAny>,
    } + response_only {
        content_version => or_null(file.version),
        on_change => on_change(file),
    }

    struct FileBody for file: pb::FileReference {
        name: String => file_target(file).to_owned(),
        uid as "UID": String => if file.uid.is_empty() { "0".to_owned() } else { file.uid.clone() },
        gid as "GID": String => if file.gid.is_empty() { "0".to_owned() } else { file.gid.clone() },
        mode: u32 => file.mode,
    }
}

impl VolumeBody {
    fn of_mount(mount: &pb::Mount) -> Self {
        Self { subpath: mount.subpath.clone(), ..or_empty(&mount.volume) }
    }
}

impl ServiceMountBody {
    /// Converts the mount. Fields that Docker does not know come from the stored mount with the
    /// same target.
    pub(super) fn apply(self, stored: &[pb::Mount]) -> Result<pb::Mount, BodyError> {
        let kind = choice("mount type", &self.r#type, KINDS)?;
        let same = stored.iter().find(|mount| mount.target == self.target && mount.kind() == kind);
        let mut mount = same.cloned().unwrap_or_default();
        mount.set_kind(kind);
        self.copy_to(&mut mount);
        replace_options(&mut mount.bind, self.bind_options.unwrap_or_default().to_message());
        let tmpfs = self.tmpfs_options.unwrap_or_default();
        let options = tmpfs.options.iter().map(|option| option.join("=")).collect();
        replace_options(&mut mount.tmpfs, pb::TmpfsOptions { options, ..tmpfs.to_message() });
        let (volume, image) = (self.volume_options.unwrap_or_default(), self.image_options.unwrap_or_default());
        let DriverBody { name: driver, options: driver_options } = volume.driver_config.clone();
        replace_options(&mut mount.volume, pb::VolumeOptions { driver, driver_options, ..volume.to_message() });
        mount.subpath = if volume.subpath.is_empty() { image.subpath } else { volume.subpath };
        Ok(mount)
    }
}

/// Replaces `stored` with `new` if they differ. `None` counts as equal to the default options.
fn replace_options<T: Clone + Default + PartialEq>(stored: &mut Option<T>, new: T) {
    if stored.clone().unwrap_or_default() != new {
        *stored = unless_default(new);
    }
}

/// Returns the path of a secret or config in the container. Uses the default path if the user gave
/// none.
fn file_target(file: &pb::FileReference) -> &str {
    if file.target.is_empty() { &file.name } else { &file.target }
}

fn on_change(file: &pb::FileReference) -> Option<String> {
    if file.roll {
        Some("roll".to_owned())
    } else {
        (!file.signal.is_empty()).then(|| format!("signal:{}", file.signal))
    }
}

impl FileReferenceBody {
    pub(super) fn secret(file: &pb::FileReference) -> Self {
        Self { secret_id: Some(id_text(&file.id)), secret_name: Some(file.name.clone()), ..Self::of(file) }
    }

    pub(super) fn config(file: &pb::FileReference) -> Self {
        Self { config_id: Some(id_text(&file.id)), config_name: Some(file.name.clone()), ..Self::of(file) }
    }

    /// Converts the reference. Fields that Docker does not know come from the stored reference with
    /// the same name and target.
    pub(super) fn apply(self, stored: &[pb::FileReference]) -> Result<pb::FileReference, BodyError> {
        refuse_if(self.runtime.is_some(), "a config with the target Runtime", "only Windows uses it")?;
        let id: String = self.secret_id.into_iter().chain(self.config_id).collect();
        let name: String = self.secret_name.into_iter().chain(self.config_name).collect();
        let missing = || BodyError::new(format!("the reference to {name:?} needs the field File"));
        let file = self.file.ok_or_else(missing)?;
        let same = stored.iter().find(|stored| stored.name == name && file_target(stored) == file.name);
        let mut reference =
            same.cloned().unwrap_or_else(|| pb::FileReference { target: file.name, ..Default::default() });
        if !id.is_empty() {
            let invalid = |_| BodyError::new(format!("invalid id {id:?} in the reference to {name:?}"));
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
