//! Keeps a plain copy of some directories up to date, from the calls of their primary (`capture/feed`).
//!
//! - **Owns** one folder: `trees` with the copies, `moment` with their description, `loose`, and two journals.
//! - **Input.** The numbered calls of one session, each with some steps (`wire`). A session begins with a `listing` of
//!   the copy, so the standby keeps no index, and any earlier copy only needs its differences.
//! - **A batch** is all steps up to a commit. The primary gives each file and directory a number, and the steps find
//!   it as `loose/NUMBER`. A new one is written there at once. All other steps go to the journals.
//!
//! # Invariants
//! 1. `trees` changes only while the journal `batch` exists. Every use of the folder first finishes that batch.
//! 2. Each half of a batch can be repeated. The first one only removes names, and the second one only adds them.
//! 3. With `moment`, and without `batch`, the trees equal the directories at that moment.
//! 4. No step leaves the folder, follows a symbolic link, or opens a device (`files`).
//!
//! **Crash.** An uncommitted batch is dropped. The session goes on if its next call begins a batch.
//!
//! Why not restic's format? A page of 8 KiB costs a piece of 64 KiB there, each snapshot stores all piece ids of a changed
//! directory again, and a recovery must write every file.
//!
//! Read next: `wire.rs`, `folder.rs`, and `apply.rs`.

mod apply;
pub(crate) mod files;
mod folder;
mod listing;
pub(crate) mod wire;

pub use self::folder::StandbyFolder;
pub use self::wire::StandbyMoment;
