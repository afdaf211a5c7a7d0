//! Implements the watchdog, which stops a container when the daemon has lost contact with the
//! cluster.
//!
//! **Purpose.** A container normally continues to run when its daemon ends. But some tasks must
//! never run on two nodes at the same time, for example a database that allows only one writer. If
//! the daemon loses contact with the cluster, the daemon stops such a container. If the daemon was
//! killed or hangs, the shim stops the container instead, slightly later.
//!
//! **File.** The daemon refreshes all watchdogs by writing the current time and the machine's boot
//! id to one small file. The file is in the runtime's run directory, and all shims read it.
//!
//! **In the shim.** The shim sets one timer and reads the file only when the timer expires. If the
//! shim cannot read the file, it stops the container. After the shim has sent the stop signal, a
//! later refresh does not cancel the stop. If the shim sends the stop signal late, it shortens the
//! grace period, so that the container is still killed on time.
//!
//! **Why a file and not a message to each shim?** With a file, one write refreshes all watchdogs. A
//! shim that hangs cannot delay the daemon. After a restart, the daemon can read the time of the
//! last refresh.
//!
//! To learn more, read `policy.rs` first, then `runtime/src/shim/watchdog.rs`, which runs the
//! timer.

mod policy;
pub mod refresh_file;

pub use policy::{Watchdog, WatchdogAction, WatchdogRefresh};
