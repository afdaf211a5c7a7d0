//! Parameters and results of the operations on a running container.

use std::os::fd::OwnedFd;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::options::TerminalSize;

/// The standard streams to which a client wants to attach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamSelection {
    /// Standard input.
    pub stdin: bool,
    /// Standard output.
    pub stdout: bool,
    /// Standard error. A program in a terminal has no separate standard error.
    pub stderr: bool,
}

/// The caller's descriptors for the standard streams of a program. Normally they are blocking
/// pipes. If the program runs in a terminal, `stdin` is a descriptor of that terminal instead of a
/// pipe. The terminal is in non-blocking mode for all clients.
///
/// If the caller reads the output too slowly, the program waits, as with a pipe in a shell. If the
/// caller drops an output stream, the program continues to run.
#[derive(Debug, Default)]
pub struct ProgramStreams {
    /// The caller writes the standard input here. In the mode [`super::StdinMode::Once`], dropping
    /// this descriptor closes the program's input.
    pub stdin: Option<OwnedFd>,
    /// The caller reads the standard output here. If the program runs in a terminal, the standard
    /// error also arrives here.
    pub stdout: Option<OwnedFd>,
    /// The caller reads the standard error here.
    pub stderr: Option<OwnedFd>,
}

/// A program that is started in a running container, in addition to the container's own program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecSpec {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Environment variables, `NAME=value`. They override the container's variables.
    pub env: Vec<String>,
    /// User and group, `user[:group]`. `None` means the user of the container.
    pub user: Option<String>,
    /// Working directory. `None` means the working directory of the container.
    pub workdir: Option<String>,
    /// Whether the program runs in a terminal.
    pub terminal: bool,
    /// Size of the terminal when the program starts. Both numbers are 0 if the size is unknown.
    pub terminal_size: TerminalSize,
    /// Whether the program has all capabilities.
    pub privileged: bool,
    /// The key sequence that detaches a user from the terminal without stopping the program. The
    /// runtime itself does not use this value.
    pub detach_keys: String,
}

/// A program started by [`crate::Runtime::exec`]. Dropping this value does not stop the program.
#[derive(Debug)]
pub struct RunningExec {
    /// Process id on the machine.
    pub pid: u32,
    /// Streams of the program.
    pub streams: ProgramStreams,
    /// The terminal, if the program has one. Its size can be set with
    /// [`crate::set_terminal_size`].
    pub terminal: Option<OwnedFd>,
    /// The exit code of the program, or `None` while the program runs. If a signal ended the
    /// program, the code is 128 plus the number of that signal.
    pub exit: watch::Receiver<Option<i32>>,
}

/// A process of a container. *Source:* proc_pid_stat(5).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessInfo {
    /// Process id on the machine.
    pub pid: u32,
    /// Process id of the parent on the machine.
    pub parent: u32,
    /// User id.
    pub uid: u32,
    /// Name of the terminal, or `?`.
    pub terminal: String,
    /// State in one letter, for example `S`.
    pub state: String,
    /// Start time in Unix milliseconds.
    pub started_ms: u64,
    /// Used CPU time in milliseconds.
    pub cpu_ms: u64,
    /// Size of the virtual memory in bytes.
    pub virtual_bytes: u64,
    /// Resident memory size in bytes.
    pub resident_bytes: u64,
    /// The command line, or the process name in brackets if the process has no command line.
    pub command: String,
}

/// The resource usage of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// CPU time in nanoseconds since the start.
    pub cpu_ns: u64,
    /// CPU time of each CPU in nanoseconds. Empty with cgroup v2.
    pub cpu_ns_each: Vec<u64>,
    /// CPU time in user mode in nanoseconds.
    pub cpu_user_ns: u64,
    /// CPU time in the kernel in nanoseconds.
    pub cpu_kernel_ns: u64,
    /// Number of elapsed periods of the CPU limit.
    pub cpu_periods: u64,
    /// Number of periods in which the container reached its CPU limit.
    pub cpu_throttled_periods: u64,
    /// Time in nanoseconds that the container waited because of its CPU limit.
    pub cpu_throttled_ns: u64,
    /// Used memory in bytes, including the page cache.
    pub memory_bytes: u64,
    /// Highest memory usage in bytes, or 0 if the kernel does not report it.
    pub memory_bytes_max: u64,
    /// Memory limit in bytes, or the memory size of the machine if there is no limit.
    pub memory_limit_bytes: u64,
    /// Number of times that the memory limit was reached.
    pub memory_limit_hits: u64,
    /// The kernel's memory statistics, by name.
    pub memory_stats: Vec<(String, u64)>,
    /// Number of processes and threads.
    pub pids: u64,
    /// Maximum number of processes and threads, or 0 if there is no limit.
    pub pids_limit: u64,
    /// Transferred bytes and operations for each disk.
    pub blocks: Vec<BlockUsage>,
    /// Counters for each network interface.
    pub interfaces: Vec<InterfaceUsage>,
}

/// The usage of one disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockUsage {
    /// Major and minor number of the device.
    pub device: (u64, u64),
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Read operations.
    pub reads: u64,
    /// Write operations.
    pub writes: u64,
}

/// The counters of one network interface in the container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InterfaceUsage {
    /// Name of the interface in the container.
    pub name: String,
    /// Counters for received traffic: bytes, packets, errors and dropped packets.
    pub received: [u64; 4],
    /// Counters for sent traffic: bytes, packets, errors and dropped packets.
    pub sent: [u64; 4],
}

/// The CPU time of the machine. Clients use it to compute the CPU usage of a container in percent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MachineCpu {
    /// Total time of all CPUs since the boot, in nanoseconds. Includes idle time.
    pub time_ns: u64,
    /// Number of CPUs that are online.
    pub cpus: usize,
}
