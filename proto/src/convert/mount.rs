//! Converts the mounts, secrets and configs of a container between messages and validated values.

use super::container::unless_default;
use super::error::ConvertError;
use super::fields::unknown;
use crate::model::{FileReference, Mount, MountKind, ObjectId, OnChange};
use crate::pb;

impl TryFrom<pb::Mount> for Mount {
    type Error = ConvertError;

    fn try_from(part: pb::Mount) -> Result<Self, ConvertError> {
        let kind = part.kind();
        let (bind, volume) = (part.bind.and_then(unless_default), part.volume.and_then(unless_default));
        let kind = match (kind, bind, volume, part.tmpfs.and_then(unless_default)) {
            (pb::MountKind::Unspecified, ..) => return Err(unknown("mount", "type", part.kind)),
            (pb::MountKind::Bind, options, None, None) => MountKind::Bind(options.unwrap_or_default()),
            (pb::MountKind::Volume, None, options, None) => MountKind::Volume(options.unwrap_or_default()),
            (pb::MountKind::Tmpfs, None, None, options) => MountKind::Tmpfs(options.unwrap_or_default()),
            (pb::MountKind::Image, None, None, None) => MountKind::Image,
            _ => {
                let rule = "it has options for another type of mount; remove them";
                return Err(ConvertError::Form { field: "a mount", value: part.target, rule });
            }
        };
        Ok(Self { kind, source: part.source, target: part.target, read_only: part.read_only, subpath: part.subpath })
    }
}

impl From<Mount> for pb::Mount {
    fn from(Mount { kind, source, target, read_only, subpath }: Mount) -> Self {
        let with =
            |kind: pb::MountKind| Self { kind: kind.into(), source, target, read_only, subpath, ..Self::default() };
        match kind {
            MountKind::Bind(options) => Self { bind: unless_default(options), ..with(pb::MountKind::Bind) },
            MountKind::Volume(options) => Self { volume: unless_default(options), ..with(pb::MountKind::Volume) },
            MountKind::Tmpfs(options) => Self { tmpfs: unless_default(options), ..with(pb::MountKind::Tmpfs) },
            MountKind::Image => with(pb::MountKind::Image),
        }
    }
}

impl TryFrom<pb::FileReference> for FileReference {
    type Error = ConvertError;

    fn try_from(part: pb::FileReference) -> Result<Self, ConvertError> {
        if part.name.is_empty() {
            return Err(ConvertError::Missing { message: "the reference to a secret or config", field: "the name" });
        }
        let on_change = match (part.roll, part.signal.is_empty()) {
            (false, true) => OnChange::Nothing,
            (false, false) => OnChange::Signal(part.signal),
            (true, true) => OnChange::Roll,
            (true, false) => {
                let rule = "a new version can either replace the tasks or send them a signal";
                return Err(ConvertError::Form { field: "a secret or config", value: part.name, rule });
            }
        };
        Ok(Self {
            id: if part.id.is_empty() { None } else { Some(ObjectId::from_bytes(&part.id)?) },
            target: if part.target.is_empty() { part.name.clone() } else { part.target },
            name: part.name,
            uid: owner(part.uid, "the uid of a secret or config")?,
            gid: owner(part.gid, "the gid of a secret or config")?,
            mode: part.mode,
            version: (part.version != 0).then_some(part.version),
            on_change,
        })
    }
}

/// Reads a numeric user or group id. User and group names cannot be resolved, because the node
/// writes the secret or config before the container exists.
fn owner(text: String, field: &'static str) -> Result<u32, ConvertError> {
    let number = if text.is_empty() { Some(0) } else { text.parse::<i32>().ok().and_then(|id| id.try_into().ok()) };
    number.ok_or(ConvertError::Form { field, value: text, rule: "give a number from 0 to 2147483647" })
}

impl From<FileReference> for pb::FileReference {
    fn from(part: FileReference) -> Self {
        Self {
            id: part.id.map(ObjectId::to_bytes).unwrap_or_default(),
            name: part.name,
            target: part.target,
            uid: part.uid.to_string(),
            gid: part.gid.to_string(),
            mode: part.mode,
            version: part.version.unwrap_or(0),
            roll: part.on_change == OnChange::Roll,
            signal: if let OnChange::Signal(name) = part.on_change { name } else { String::new() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_mount_with_volume_options_is_refused() {
        let mount =
            |volume| pb::Mount { kind: pb::MountKind::Bind.into(), volume: Some(volume), ..pb::Mount::default() };
        assert!(Mount::try_from(mount(pb::VolumeOptions::default())).is_ok());
        assert!(Mount::try_from(mount(pb::VolumeOptions { no_copy: true, ..Default::default() })).is_err());
    }

    #[test]
    fn file_owner_must_be_numeric() {
        let read = |uid: &str| {
            FileReference::try_from(pb::FileReference {
                name: "a".into(),
                uid: uid.into(),
                mode: 0o444,
                ..Default::default()
            })
        };
        assert_eq!(read(""), Ok(FileReference::named("a")));
        for bad in ["root", "-1", "4294967295"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
