//! `skep backup` saves the state of the managers in one encrypted file. `skep restore` restores the
//! state from this file.
//!
//! The daemon sends the parts of a backup unencrypted, over its unix socket. The client encrypts
//! them, so the daemon never has the secret. The client writes the file under a temporary name, and
//! renames the file when all data is on the disk. A restore changes nothing until the whole file
//! has been read and verified.
//!
//! [`format`] defines the file format. [`key`] handles the secret for the encryption. [`take`] and
//! [`restore`] implement the commands. [`from_target`] restores from a backup target instead, and
//! [`moments`] lists what such a target has.

mod file;
mod format;
mod from_target;
mod key;
mod moments;
mod restore;
mod take;

pub(crate) use file::AtomicFile;
pub(crate) use restore::{RestoreFlags, run as restore};
pub(crate) use take::{BackupFlags, run as take};

/// Both commands print this, because users expect more of a backup than the state of the managers.
const NOT_INCLUDED: &str = "The backup does not contain the data of volumes and host paths, built or pushed images, or \
                            the files that a deploy has sent. Only the nodes and backup targets store them.";
