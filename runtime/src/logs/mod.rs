//! Writes and reads the logs of containers.
//!
//! **Log files.** A container's shim reads the container's output from two pipes and writes it to
//! log files. The daemon is not involved, so no line is lost while the daemon is down. Any number
//! of readers can read the files at the same time, and each reader gets [`LogLine`] values.
//!
//! **Records.** A log file is a sequence of records ([`codec`]). The length of a record is both at
//! its start and at its end, so that a reader can find the last lines without reading the whole
//! file. After a crash or a full disk, the last record of a file can be incomplete. Readers ignore
//! such a record.
//!
//! **Files** are numbered from `00000001.log` and never renamed. At the end of a file, a reader
//! continues with the next file, if it exists. The writer keeps only the newest files
//! ([`FileLimits`]).
//!
//! **JSON files.** A container can have Docker's files instead ([`json`]), which log collectors can
//! read. They are always in `DATA/containers/ID`. Readers recognize the format by the file names.
//!
//! **Full disk.** The shim writes to the page cache and does not sync. If a write fails because the
//! disk is full, the lines of this write are lost, but the container continues. The program in the
//! container waits only if its output pipe is full.
//!
//! **Receivers.** The shim can also send the lines to a syslog server or to the journal of systemd
//! ([`forward`]). The shim still writes the log files, so that users can read the log in the usual
//! way. A slow receiver blocks the program, or loses lines in the non-blocking mode. A receiver that
//! accepts no connection loses lines in both modes.
//!
//! To learn more, read [`codec`] first, then [`mod@file`].

pub mod codec;
mod config;
pub(crate) mod directory;
pub mod file;
pub mod forward;
pub mod journal;
pub mod json;
mod line;
mod reader;
pub mod syslog;
pub mod tag;

pub use codec::{FileLimits, LineSplitter};
pub use config::{JsonFile, LogConfig, LogOptionError, ReceiverConfig, SyslogConfig, SyslogFormat, SyslogServer};
pub use directory::paths_in_order;
pub use line::{LogLine, LogQuery, Stream};
