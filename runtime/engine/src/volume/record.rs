//! Defines the stored record of a volume, and checks the requests for new volumes.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::{MoveMark, NewVolume, VolumeError, VolumeIdentity};

/// Name of the driver `local`. There is no other driver.
pub(super) const LOCAL: &str = "local";

/// Label of volumes that were created without a name. *Source:* Docker.
pub const ANONYMOUS: &str = "com.docker.volume.anonymous";

/// Label of an empty volume that stands for data which an import will bring. No container can mount
/// it, so no program starts without that data. The managers send the tasks to its node.
pub const PLACEHOLDER: &str = "skep.migrate.placeholder";

/// Format version of the stored records. The daemon does not use a volume whose record has a newer
/// version.
const VERSION: u32 = 1;

/// Maximum length of a name in bytes. *Source:* `NAME_MAX` of the common filesystems.
const NAME_BYTES_MAX: usize = 255;

/// The content of `volume.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VolumeRecord {
    version: u32,
    pub(super) driver: String,
    pub(super) options: BTreeMap<String, String>,
    pub(super) labels: BTreeMap<String, String>,
    /// Time of creation in Unix seconds.
    pub(super) created_s: u64,
    /// Identifies the volume on all machines. Empty on the machine that has created the volume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    origin: String,
    /// The identity of the data, if it is not derived from the directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) identity: Option<CarriedIdentity>,
    /// The first service that has started with the right to write to the volume, or an empty string.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) writer: String,
    /// Whether an empty `writer` proves that no service has written the files. It does not for a volume
    /// of an older version, or if a move, an import or a restore has brought the files.
    #[serde(default)]
    has_whole_history: bool,
    /// The mark has a file of its own (`volumes/moves.rs`).
    #[serde(skip)]
    pub(super) mark: Option<MoveMark>,
}

/// An identity that was given to the directory of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CarriedIdentity {
    pub(super) id: NonZeroU64,
    pub(super) generation: u32,
    /// The identity holds only for the directory with this fingerprint. A daemon of version 0.1 stores
    /// the record of a move without one.
    pub(super) fingerprint: Option<NonZeroU64>,
}

impl VolumeRecord {
    pub(super) fn new(request: NewVolume, created_s: u64) -> Self {
        let NewVolume { options, labels, .. } = request;
        Self { version: VERSION, driver: LOCAL.to_owned(), options, labels, created_s, ..Self::default() }
    }

    /// Returns the record of a volume that begins without files.
    pub(super) fn for_empty(request: NewVolume, created_s: u64) -> Self {
        Self { has_whole_history: true, ..Self::new(request, created_s) }
    }

    /// Returns the stored record of a copy on another machine. `machine` identifies this machine.
    pub(super) fn for_copy(&self, machine: &str, identity: Option<VolumeIdentity>) -> Vec<u8> {
        let next = identity.map(|it| VolumeIdentity { generation: it.generation.saturating_add(1), ..it });
        Self { origin: self.origin(machine), has_whole_history: false, ..self.clone() }.with_identity(next).to_bytes()
    }

    pub(super) fn with_identity(self, identity: Option<VolumeIdentity>) -> Self {
        let carried = |VolumeIdentity { id, generation }| CarriedIdentity { id, generation, fingerprint: None };
        Self { identity: identity.map(carried), ..self }
    }

    pub(super) fn with_mark(self, mark: Option<MoveMark>) -> Self {
        Self { mark, ..self }
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).expect("a record can be written as JSON")
    }

    /// Returns whether an earlier move of the volume with the record `copy` has left this volume
    /// behind. `machine` changes when the node joins again, but the identity of the data stays.
    pub(super) fn is_old_copy_of(&self, copy: &Self, machine: &str, identity: Option<VolumeIdentity>) -> bool {
        let is_earlier =
            identity.zip(copy.identity).is_some_and(|(own, it)| own.id == it.id && own.generation < it.generation);
        matches!(self.mark, Some(MoveMark::Old { .. })) && (is_earlier || self.origin(machine) == copy.origin)
    }

    fn origin(&self, machine: &str) -> String {
        if self.origin.is_empty() { format!("{machine}-{}", self.created_s) } else { self.origin.clone() }
    }

    /// Parses a stored record. Returns `None` if it is damaged or has a newer version.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok().filter(|record: &Self| record.version <= VERSION)
    }

    /// Returns whether a stored record is truncated because the volume creation was interrupted.
    pub(super) fn is_incomplete(bytes: &[u8]) -> bool {
        serde_json::from_slice::<IgnoredAny>(bytes).is_err()
    }

    /// Returns whether a service may have written to the volume.
    pub(super) fn may_have_writer(&self) -> bool {
        !self.writer.is_empty() || !self.has_whole_history
    }

    pub(super) fn is_anonymous(&self) -> bool {
        self.labels.contains_key(ANONYMOUS)
    }

    pub(super) fn is_placeholder(&self) -> bool {
        self.labels.contains_key(PLACEHOLDER)
    }

    /// Returns whether a create request matches this existing volume. Labels are ignored, as in
    /// Docker. A request without options matches any volume.
    pub(super) fn fits(&self, request: &NewVolume) -> bool {
        request.options.is_empty() || request.options == self.options
    }
}

/// Checks the name and the driver of a request.
pub(super) fn check(request: &NewVolume) -> Result<(), VolumeError> {
    let name = request.name.clone();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-');
    let begins_well = name.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
    if !(2..=NAME_BYTES_MAX).contains(&name.len()) || !begins_well || !name.bytes().all(is_allowed) {
        return Err(VolumeError::InvalidName { name });
    }
    match request.driver.as_str() {
        "" | LOCAL => Ok(()),
        driver => Err(VolumeError::NoDriver { name, driver: driver.to_owned() }),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn request(name: &str, options: &[(&str, &str)]) -> NewVolume {
        let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        NewVolume { name: name.to_owned(), options, ..NewVolume::default() }
    }

    #[test]
    fn invalid_request_for_a_new_volume_is_refused() {
        for name in ["ab", "0_.-", &"a".repeat(255)] {
            check(&request(name, &[])).unwrap();
        }
        for name in ["", "a", ".a", "-a", "a/b", "..", "a b", "ä1", "a\0", &"a".repeat(256)] {
            assert!(matches!(check(&request(name, &[])), Err(VolumeError::InvalidName { .. })), "{name:?}");
        }
        let other_driver = NewVolume { driver: "nope".to_owned(), ..request("ab", &[]) };
        assert_matches!(check(&other_driver), Err(VolumeError::NoDriver { .. }));
    }

    #[test]
    fn existing_volume_cannot_be_requested_with_different_options() {
        let record = VolumeRecord::new(request("v", &[("type", "tmpfs"), ("device", "tmpfs")]), 1);
        assert!(record.fits(&request("v", &[])));
        assert!(record.fits(&request("v", &[("device", "tmpfs"), ("type", "tmpfs")])));
        assert!(!record.fits(&request("v", &[("type", "nfs"), ("device", ":/x")])));
    }

    #[test]
    fn volume_record_from_a_newer_version_is_not_used() {
        let record = VolumeRecord::new(request("v", &[]), 7);
        let text = serde_json::to_string(&record).unwrap();
        assert_eq!(VolumeRecord::parse(text.as_bytes()), Some(record));
        assert_eq!(VolumeRecord::parse(text.replace("\"version\":1", "\"version\":2").as_bytes()), None);
        assert_eq!(VolumeRecord::parse(b"{}"), None);
    }
}
