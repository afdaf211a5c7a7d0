//! Reads the resource usage and the processes of containers.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::sync::OnceLock;

use rustix::time::{ClockId, clock_gettime};

use super::RuntimeError;
use super::registry::Container;
use super::runtime::Runtime;
use crate::cgroup;
use crate::container::processes;
use crate::container::{ContainerStatus, MachineCpu, NetworkMode, ProcessInfo, ResourceUsage};
use crate::shim::protocol::ProcessId;
use crate::shim::state::{is_alive, now_ms};

/// Size of the buffer for a file in cgroupfs or `/proc`. One read is enough for almost all files.
const FILE_BYTES: usize = 8 << 10;

/// Maximum total size of all command lines in one process list, in bytes. If there are many
/// processes, each command line is shortened to an equal share of this size. Without this limit, a
/// container could fill the daemon's memory.
const COMMANDS_BYTES_MAX: usize = 8 << 20;

/// Maximum number of bytes of one command line.
const COMMAND_BYTES_MAX: usize = 128 << 10;

impl Runtime {
    /// Returns the CPU time and the CPU count of this machine. Callers should reuse the result for
    /// several containers: with many CPUs, this call is slower than reading a container's usage.
    #[must_use]
    pub fn machine_cpu() -> MachineCpu {
        processes::machine_cpu(&fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// Returns how many processes of a container the kernel has killed for lack of memory.
    #[must_use]
    pub fn memory_kills(&self, id: &skep_common::ContainerId) -> u64 {
        self.registry.get(id).map_or(0, |container| cgroup::memory_kills(&container.groups))
    }
}

/// Returns the resource usage of a running container.
pub(crate) fn usage(container: &Container) -> Result<ResourceUsage, RuntimeError> {
    let init = running_init(container, "read the usage of")?;
    let mut usage = ResourceUsage::default();
    for group in &container.groups {
        cgroup::usage::add_group(&mut usage, group, &|file| read_text(&group.dir.join(file)).unwrap_or_default());
    }
    usage.memory_limit_bytes = match usage.memory_limit_bytes {
        0 => machine_memory(),
        limit => limit.min(machine_memory()),
    };
    // A container in the machine's network has no network counters of its own.
    if container.record.spec.namespaces.network != NetworkMode::Host {
        let text = read_text(Path::new(&format!("/proc/{}/net/dev", init.pid)));
        usage.interfaces = processes::interfaces(&text.unwrap_or_default());
    }
    // If the container has just ended, its process id may already belong to another process.
    if is_alive(init) { Ok(usage) } else { Err(not_running(container, "read the usage of")) }
}

/// Returns the processes of a running container, sorted by process id.
pub(crate) fn processes(container: &Container) -> Result<Vec<ProcessInfo>, RuntimeError> {
    running_init(container, "list the processes of")?;
    let pids = cgroup::processes(&container.groups);
    let command_bytes = (COMMANDS_BYTES_MAX / pids.len().max(1)).min(COMMAND_BYTES_MAX);
    let boot_ms = boot_ms();
    let inner = |uid| container.record.id_range.map_or(uid, |range| range.inner(uid));
    let found = pids.into_iter().filter_map(|pid| read_process(pid, command_bytes, boot_ms));
    Ok(found.map(|process| ProcessInfo { uid: inner(process.uid), ..process }).collect())
}

fn running_init(container: &Container, action: &'static str) -> Result<ProcessId, RuntimeError> {
    let init = container.live_state.lock().init;
    init.filter(|_| container.status() == ContainerStatus::Running).ok_or_else(|| not_running(container, action))
}

fn not_running(container: &Container, action: &'static str) -> RuntimeError {
    let status = match container.status() {
        ContainerStatus::Running => ContainerStatus::Exited,
        other => other,
    };
    RuntimeError::WrongState { id: container.id.clone(), action, status }
}

/// Returns the description of a process, or `None` if it has ended.
fn read_process(pid: u32, command_bytes: usize, boot_ms: u64) -> Option<ProcessInfo> {
    let file = |name| format!("/proc/{pid}/{name}");
    let (stat, status) = (read_text(Path::new(&file("stat"))).ok()?, read_text(Path::new(&file("status"))).ok()?);
    let mut cmdline = Vec::new();
    let limit = u64::try_from(command_bytes).unwrap_or(u64::MAX);
    File::open(file("cmdline")).ok()?.take(limit).read_to_end(&mut cmdline).ok()?;
    processes::process(pid, &stat, &status, &cmdline, boot_ms)
}

/// Reads a text file in `/proc` or cgroupfs. `fs::read_to_string` would need more system calls,
/// because the kernel reports size 0 for these files.
fn read_text(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut bytes = vec![0; FILE_BYTES];
    let mut length = 0;
    loop {
        match file.read(&mut bytes[length..])? {
            0 => break,
            count => length += count,
        }
        if length == bytes.len() {
            bytes.resize(2 * length, 0);
        }
    }
    bytes.truncate(length);
    Ok(String::from_utf8(bytes).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned()))
}

/// Returns the memory size of the machine in bytes.
fn machine_memory() -> u64 {
    static MEMORY: OnceLock<u64> = OnceLock::new();
    *MEMORY.get_or_init(|| {
        let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        processes::machine_memory(&text).unwrap_or(u64::MAX)
    })
}

/// Returns the boot time of the machine in Unix milliseconds.
fn boot_ms() -> u64 {
    let since_boot = clock_gettime(ClockId::Boottime);
    let since_boot_ms = since_boot.tv_sec.saturating_mul(1_000).saturating_add(since_boot.tv_nsec / 1_000_000);
    now_ms().saturating_sub(u64::try_from(since_boot_ms).unwrap_or(0))
}
