//! Defines the description of a volume, and the request to create one.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// A request to create a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewVolume {
    /// Name, 2 to 255 characters of `[a-zA-Z0-9_.-]`. Empty for an anonymous volume with a random
    /// name.
    pub name: String,
    /// The driver. Empty for `local`.
    pub driver: String,
    /// Options of the driver: `type`, `device` and `o`, as for `mount`.
    pub options: BTreeMap<String, String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
}

/// A volume of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// Name of the volume.
    pub name: String,
    /// The driver, `local`.
    pub driver: String,
    /// Options of the driver.
    pub options: BTreeMap<String, String>,
    /// Labels. Anonymous volumes have the label `com.docker.volume.anonymous`.
    pub labels: BTreeMap<String, String>,
    /// Directory with the files.
    pub path: PathBuf,
    /// Time of creation in Unix seconds.
    pub created_s: u64,
    /// Ids of the containers that refer to the volume.
    pub users: Vec<String>,
    /// The mark of a move. No container can mount a volume that has one.
    pub mark: Option<MoveMark>,
}

impl Volume {
    /// Returns whether the volume is the copy that a move has left behind.
    #[must_use]
    pub fn is_old(&self) -> bool {
        matches!(self.mark, Some(MoveMark::Old { .. }))
    }
}

/// The mark that a move leaves on the original volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveMark {
    /// The volume is being copied to another machine.
    Leaving {
        /// Id of the move.
        move_id: String,
    },
    /// Another machine has the current copy.
    Old {
        /// Hostname of the machine that received the volume.
        moved_to: String,
    },
}

impl MoveMark {
    /// Returns the mark of an old copy. Shortens a long hostname, because ext4 needs a free block for
    /// a symbolic link of 60 bytes or more.
    pub(super) fn old(moved_to: &str) -> Self {
        Self::Old { moved_to: moved_to.chars().filter(char::is_ascii_graphic).take(55).collect() }
    }

    pub(super) fn to_text(&self) -> String {
        match self {
            Self::Leaving { move_id } => format!("leaving:{move_id}"),
            Self::Old { moved_to } => format!("old:{moved_to}"),
        }
    }

    /// Parses a stored mark. An unknown mark counts as old, so that the volume is not used.
    pub(super) fn parse(text: &str) -> Self {
        match text.strip_prefix("leaving:") {
            Some(move_id) => Self::Leaving { move_id: move_id.to_owned() },
            None => Self::old(text.strip_prefix("old:").unwrap_or(text)),
        }
    }
}
