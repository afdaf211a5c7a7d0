//! Applies the options that only some containers have, such as shared namespaces or a custom system
//! call filter.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, IntoRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{CWD, FlockOperation, Mode, OFlags, ResolveFlags, flock, openat2};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};
use skep_network;

use super::fork_server::ShimDefaults;
use super::state::process_id;
use super::user_namespace;
use crate::cgroup;
use crate::container::MountSource;
use crate::rootfs::sys::{MountSources, attach_tree, make_private, map_sources};
use crate::security::apparmor::STACKING_PARAMETER;
use crate::security::seccomp::FilterInstruction;
use crate::security::{self, CapabilitySet, ProcessLimit, UserIds};
use crate::shim::options::{FilterChoice, SharedNamespace, ShimOptions};
use crate::shim::protocol::{ProcessId, ShimConfig};
use crate::shim::sys::{self, Cloned};

/// Path of the shared memory of a container.
const SHARED_MEMORY: &str = "/dev/shm";

/// Creates the init process with `clone`. The process starts in the new namespaces of its
/// container, and in the v2 cgroup if the container has one.
///
/// If the pid namespace is shared, other containers can see the init process while it still has all
/// privileges. To protect its memory and descriptors, this function clears the dumpable flag, and
/// the init process inherits this setting. `execve` sets the flag again. *Source:* CVE-2016-9962.
///
/// Also returns the user namespace of a confined container.
pub(super) fn clone_init(
    options: &ShimOptions,
    group: Option<BorrowedFd<'_>>,
) -> io::Result<(Cloned, Option<OwnedFd>)> {
    if options.namespaces.pid != SharedNamespace::Own {
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    }
    // A process can choose the pid namespace of its future children, but cannot change its own pid
    // namespace.
    if let SharedNamespace::Process(process) = options.namespaces.pid {
        join(process, "pid", LinkNameSpaceType::ProcessID)?;
    }
    let flags = options.namespaces.clone_flags();
    let user = match (options.id_range(), options.namespaces.network) {
        (None, _) => None,
        // A pre-start step shares the namespaces of its task.
        (Some(_), SharedNamespace::Process(process)) => Some(open_namespace(process, "user")?.into()),
        (Some(range), SharedNamespace::Host) => Some(user_namespace::create(range, UnshareFlags::empty())?.user),
        (Some(range), SharedNamespace::Own) => {
            let (new, own) = (user_namespace::create(range, UnshareFlags::NEWNET)?, File::open("/proc/self/ns/net")?);
            move_into_link_name_space(new.network.as_fd(), Some(LinkNameSpaceType::Network))?;
            let cloned = sys::clone_init(flags & !libc::CLONE_NEWNET, group)?;
            if matches!(cloned, Cloned::Parent(..)) {
                move_into_link_name_space(own.as_fd(), Some(LinkNameSpaceType::Network))?;
            }
            return Ok((cloned, Some(new.user)));
        }
    };
    Ok((sys::clone_init(flags, group)?, user))
}

/// Moves this process into a namespace of another process.
fn join(process: ProcessId, name: &str, kind: LinkNameSpaceType) -> io::Result<()> {
    Ok(move_into_link_name_space(open_namespace(process, name)?.as_fd(), Some(kind))?)
}

fn open_namespace(process: ProcessId, name: &str) -> io::Result<File> {
    let ended = || io::Error::other("the other container has ended");
    let namespace = File::open(format!("/proc/{}/ns/{name}", process.pid)).map_err(|_| ended())?;
    // Check the start time after opening the namespace, because the process id may have been
    // reused.
    if process_id(process.pid).ok() != Some(process) {
        return Err(ended());
    }
    Ok(namespace)
}

/// Joins the namespaces that the container shares with other containers. Enables the loopback
/// interface if the daemon does not set up the container's network.
pub(super) fn join_namespaces(options: &ShimOptions) -> io::Result<()> {
    if let SharedNamespace::Process(process) = options.namespaces.network {
        join(process, "net", LinkNameSpaceType::Network)?;
    }
    if let SharedNamespace::Process(process) = options.namespaces.ipc {
        join(process, "ipc", LinkNameSpaceType::InterProcessCommunication)?;
    }
    if options.namespaces.needs_loopback {
        skep_network::switch_on_loopback()?;
    }
    Ok(())
}

/// Mounts of a container that are opened before `pivot_root` and attached afterwards.
#[derive(Default)]
pub(super) struct OpenedMounts {
    sources: MountSources,
    shared_memory: Option<OwnedFd>,
}

impl OpenedMounts {
    /// Makes all mounts private, and opens the sources of the container's mounts. `user` is the user
    /// namespace of a confined container.
    pub(super) fn open(config: &ShimConfig, user: Option<&OwnedFd>) -> io::Result<Self> {
        let options = config.options();
        let mut sources = MountSources::open_shared(&options.root.mounts)?;
        make_private()?;
        if let Some((ids, user)) = options.ids.as_ref().zip(user) {
            let files = config.files_dir.as_deref().filter(|dir| fs::create_dir_all(dir).is_ok());
            map_sources(&mut sources, (&options.root.mounts, &ids.shifted), (&config.overlay, files), user.as_fd())?;
        }
        sources.open_private(&options.root.mounts, &config.overlay.target)?;
        let shared_memory = match options.namespaces.ipc {
            SharedNamespace::Process(process) => Some(open_shared_memory(process)?),
            _ => None,
        };
        Ok(Self { sources, shared_memory })
    }

    /// Attaches the mounts in the new root.
    pub(super) fn attach(self, options: &ShimOptions) -> io::Result<()> {
        if let Some(tree) = self.shared_memory {
            attach_tree(&tree, SHARED_MEMORY)?;
        }
        let Some(range) = options.id_range() else { return self.sources.attach(&options.root) };
        let mut root = options.root.clone();
        for mount in &mut root.mounts {
            if let MountSource::Tmpfs { options } = &mut mount.source {
                *options = range.outer_options(options);
            }
        }
        self.sources.attach(&root)
    }
}

/// Returns a copy of another container's `/dev/shm` mount. This function temporarily enters that
/// container's mount namespace, because a process can copy only the mounts of its current
/// namespace.
fn open_shared_memory(process: ProcessId) -> io::Result<OwnedFd> {
    let own = File::open("/proc/self/ns/mnt")?;
    join(process, "mnt", LinkNameSpaceType::Mount)?;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = openat2(CWD, SHARED_MEMORY, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS).and_then(|dir| {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        open_tree(&dir, "", flags | OpenTreeFlags::AT_EMPTY_PATH)
    });
    move_into_link_name_space(own.as_fd(), Some(LinkNameSpaceType::Mount))?;
    opened.map_err(|e| io::Error::other(format!("open {SHARED_MEMORY} of the other container: {}", io::Error::from(e))))
}

/// Sets the resource limits and, if requested, the `no_new_privs` flag. With the `init` option,
/// also clears the dumpable flag, so that the program cannot read the init process's memory. This
/// is needed because the init process then runs next to the program until its own `execve`.
pub(super) fn set_limits(options: &ShimOptions) -> io::Result<()> {
    if options.has_init {
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    }
    if options.no_new_privileges {
        rustix::thread::set_no_new_privs(true)?;
    }
    security::sys::set_limits(options.limits.iter().filter_map(ProcessLimit::for_kernel))
}

/// Makes the kernel apply the container's AppArmor profile or SELinux label at the next `execve` of
/// this process or of its children.
pub(super) fn choose_profile(options: &ShimOptions) -> io::Result<()> {
    if let Some(label) = &options.process_label {
        let mut request = File::options().write(true).open("/proc/self/attr/exec")?;
        let refused = |error| io::Error::other(format!("SELinux does not accept the label {label:?}: {error}"));
        request.write_all(label.as_bytes()).map_err(refused)?;
    }
    let Some(name) = &options.apparmor else { return Ok(()) };
    if let Some(setup) = &options.setup_profile {
        avoid_stacking(setup)?;
    }
    let mut request = File::options().write(true).open("/proc/self/attr/apparmor/exec")?;
    request.write_all(format!("exec {name}").as_bytes()).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            io::Error::other(format!("this machine has no AppArmor profile {name:?}; load it with apparmor_parser"))
        }
        _ => error,
    })
}

/// Enters the setup profile, if the kernel would stack the container's profile on `unconfined`. The
/// kernel parameter is read each time, because it can change while a container runs.
fn avoid_stacking(setup: &str) -> io::Result<()> {
    const CURRENT: &str = "/proc/self/attr/apparmor/current";
    let has = |path: &Path, value: &str| fs::read_to_string(path).is_ok_and(|text| text.trim_end() == value);
    if !(has(&Path::new("/").join(STACKING_PARAMETER), "1") && has(Path::new(CURRENT), "unconfined")) {
        return Ok(());
    }
    match File::options().write(true).open(CURRENT)?.write_all(format!("changeprofile {setup}").as_bytes()) {
        // The machine lacks `apparmor_parser`. A stacked profile still protects it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Returns the system call filter of the container, or `None` if it has none.
pub(super) fn filter<'a>(config: &'a ShimConfig, defaults: &'a ShimDefaults) -> Option<Cow<'a, [FilterInstruction]>> {
    match &config.options().filter {
        FilterChoice::Default => Some(defaults.filter(config.capabilities, config.options().allows_socketcall)),
        FilterChoice::Unconfined => None,
        FilterChoice::Custom(program) => Some(program.into()),
    }
}

/// Loads the system call filter. The init process calls this function twice, but at most one of the
/// calls loads a filter. The default filter is loaded in the first call. A custom filter is loaded
/// in the second call, where `is_last` is true.
pub(super) fn load_filter(config: &ShimConfig, defaults: &ShimDefaults, is_last: bool) -> io::Result<()> {
    match filter(config, defaults) {
        Some(program) if config.options().has_late_filter() == is_last => security::sys::load_filter(&program),
        _ => Ok(()),
    }
}

/// Changes the user. Keeps the capabilities if they are still needed to load a custom system call
/// filter.
pub(super) fn become_user(options: &ShimOptions, user_ids: &UserIds) -> io::Result<()> {
    if options.needs_admin_for_filter() {
        rustix::thread::set_keep_capabilities(true)?;
    }
    security::sys::become_user(user_ids)
}

/// Drops the capabilities that the program will not have. Keeps `CAP_SYS_ADMIN` if the last step
/// needs this capability to load the system call filter.
pub(super) fn limit_capabilities(config: &ShimConfig) -> io::Result<()> {
    let needs_admin = config.options().needs_admin_for_filter();
    let keep = if needs_admin { config.capabilities.with_admin() } else { config.capabilities };
    security::sys::limit_capabilities(keep)
}

/// Drops the capabilities that were needed only to load the system call filter.
pub(super) fn drop_admin(config: &ShimConfig, user_ids: &UserIds) -> io::Result<()> {
    if !config.options().needs_admin_for_filter() {
        return Ok(());
    }
    let keep = if user_ids.uid == 0 { config.capabilities } else { CapabilitySet::NONE };
    security::sys::replace_capabilities(keep)
}

/// Kills the remaining processes of the container after the first process has ended. If the
/// container has its own pid namespace, the kernel has already killed these processes.
pub(super) fn end_processes(config: &ShimConfig) {
    if config.options().namespaces.pid != SharedNamespace::Own {
        cgroup::end_all(&config.groups);
    }
}

/// Locks the directory of a persistent writable layer until this process ends. Two containers must
/// never use the same layer at the same time.
pub(super) fn lock_home(config: &ShimConfig) -> io::Result<()> {
    if !config.overlay.is_durable {
        return Ok(());
    }
    let home = config.overlay.upper.parent().unwrap_or(Path::new("/"));
    let dir = File::open(home)?;
    match flock(&dir, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => Err(io::Error::other("another container uses it")),
        other => {
            other?;
            // Never close this descriptor, because closing it would release the lock.
            let _ = dir.into_raw_fd();
            Ok(())
        }
    }
}
