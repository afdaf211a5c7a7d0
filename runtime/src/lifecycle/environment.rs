//! Converts the options of a container to the form that the shim needs. The result depends on the
//! current state of the machine and of other containers.

use std::fs::{self, File};
use std::io::{self, Read};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat, openat2};
use skep_common::path::clean_path;

use super::endpoints::Connections;
use super::runtime::Runtime;
use super::{RuntimeError, devices, host_setup};
use crate::cgroup::DeviceAccess;
use crate::container::{
    ContainerId, ContainerSpec, ContainerStatus, Mount, MountAccess, MountSource, NamespaceMode, NetworkMode,
    OptionError, Propagation, SeccompProfile, default_hostname, files,
};
use crate::rootfs::mounts::FILES;
use crate::rootfs::{RootExtras, targets};
use crate::security::{CapabilitySet, ProcessLimit, profile};
use crate::shim::options::{FilterChoice, SharedNamespace, SharedNamespaces, ShimOptions};
use crate::shim::protocol::ProcessId;
use crate::shim::state::{containers_dir, is_alive};
use crate::shim::sysctl;

/// Maximum length of a hostname in bytes. *Source:* gethostname(2).
const HOSTNAME_MAX: usize = 64;

/// Maximum size of a file that is copied from another container, in bytes. The rest of a larger
/// file is ignored.
const FILE_MAX: u64 = 1 << 20;

/// Mount point of the shared memory.
const SHARED_MEMORY: &str = "/dev/shm";

/// The options of a container in the form that the shim needs.
#[derive(Debug)]
pub(crate) struct Environment {
    pub(crate) options: ShimOptions,
    pub(crate) capabilities: CapabilitySet,
    pub(crate) device_access: DeviceAccess,
    pub(crate) hostname: String,
    /// Contents of the generated files, in the order of [`FILES`].
    pub(crate) files: [String; FILES.len()],
}

impl Environment {
    pub(crate) fn new(
        runtime: &Runtime,
        id: &ContainerId,
        spec: &ContainerSpec,
        connections: &Connections,
    ) -> Result<Self, RuntimeError> {
        check_home(runtime, spec)?;
        let capabilities = match spec.privileged {
            true => CapabilitySet::ALL,
            false => CapabilitySet::tweaked(&spec.cap_add, &spec.cap_drop)
                .map_err(|source| RuntimeError::Capability { id: id.clone(), source })?,
        };
        let namespaces = namespaces(runtime, spec)?;
        let devices = devices::find(spec)?;
        let network = NetworkFiles::of(&namespaces);
        let hostname = hostname(id, spec, &network)?;
        let confinement = runtime.choose_confinement(id, spec)?;
        let options = ShimOptions {
            root: RootExtras {
                is_build_step: false,
                mounts: mounts(spec, &namespaces)?,
                devices: devices.nodes,
                sysctls: sysctls(spec, &namespaces)?,
                shm_bytes: spec.shm_bytes,
                has_shared_network: namespaces.network != SharedNamespace::Own,
                is_system_writable: spec.privileged,
                shows_system_paths: spec.privileged || spec.show_system_paths,
                mount_label: confinement.selinux.as_ref().map(|labels| labels.mount.clone()),
            },
            user_groups: spec.groups.clone(),
            // A shared pid namespace already has an init process that reaps zombies.
            has_init: spec.init && namespaces.pid == SharedNamespace::Own,
            no_new_privileges: spec.no_new_privileges,
            filter: filter(spec, capabilities)?,
            allows_socketcall: crate::security::socketcall::is_allowed(confinement.apparmor.as_deref()),
            setup_profile: confinement.apparmor.as_ref().and(runtime.security.profiles.setup.clone()),
            apparmor: confinement.apparmor,
            process_label: confinement.selinux.as_ref().map(|labels| labels.process.clone()),
            limits: limits(spec)?,
            oom_score_adj: oom_score_adj(spec)?,
            ids: runtime.map_ids(id, spec)?,
            namespaces,
        };
        let addresses: Vec<_> = connections.endpoints.iter().flat_map(files::named_addresses).collect();
        let files = [
            format!("{hostname}\n"),
            match &network {
                NetworkFiles::Generated => files::hosts(&hostname, &addresses, spec),
                NetworkFiles::Inherited { hosts, .. } => files::inherited_hosts(hosts, spec),
            },
            match &network {
                NetworkFiles::Generated => host_setup::resolv_conf(runtime, spec, connections),
                NetworkFiles::Inherited { resolv_conf, .. } => files::inherited_resolv_conf(spec, resolv_conf),
            },
        ];
        Ok(Self { options, capabilities, device_access: devices.access, hostname, files })
    }
}

/// Validates [`ContainerSpec::home`], the caller's directory for the writable layer. The path must
/// be absolute. It must also be outside the runtime's own directories, because the runtime deletes
/// unknown files in those directories.
fn check_home(runtime: &Runtime, spec: &ContainerSpec) -> Result<(), OptionError> {
    let Some(path) = &spec.home else { return Ok(()) };
    let own = [&runtime.config.run_dir, &runtime.config.data_dir].map(|root| containers_dir(root));
    let reason = match () {
        () if !path.is_absolute() => "the path must be absolute",
        () if own.iter().any(|dir| path.starts_with(dir)) => "the runtime deletes unknown files in this directory",
        () => return Ok(()),
    };
    Err(OptionError::Home { path: path.clone(), reason })
}

fn namespaces(runtime: &Runtime, spec: &ContainerSpec) -> Result<SharedNamespaces, OptionError> {
    let wanted = &spec.namespaces;
    let is_host = |kind, mode: &NamespaceMode| match mode {
        NamespaceMode::Own => Ok(false),
        NamespaceMode::Host => Ok(true),
        NamespaceMode::Container(_) => {
            let reason = "a container can share it only with the machine".to_owned();
            Err(OptionError::Namespace { kind, reason })
        }
    };
    let shared = |kind, name, mode: &NamespaceMode| match mode {
        NamespaceMode::Own => Ok(SharedNamespace::Own),
        NamespaceMode::Host => Ok(SharedNamespace::Host),
        NamespaceMode::Container(id) => namespace_of(runtime, kind, name, id),
    };
    Ok(SharedNamespaces {
        network: match &wanted.network {
            NetworkMode::Bridge | NetworkMode::None => SharedNamespace::Own,
            NetworkMode::Host => SharedNamespace::Host,
            NetworkMode::Container(id) => namespace_of(runtime, "network", "net", id)?,
        },
        needs_loopback: wanted.network == NetworkMode::None,
        pid: shared("pid", "pid", &wanted.pid)?,
        ipc: shared("ipc", "ipc", &wanted.ipc)?,
        has_host_uts: is_host("uts", &wanted.uts)?,
        has_host_cgroup: is_host("cgroup", &wanted.cgroup)?,
    })
}

/// Returns the namespace of the container `id`, so that a new container can share it. Returns
/// [`SharedNamespace::Host`] if that namespace is the host's namespace. This ensures that the
/// restrictions for host namespaces also apply to the new container.
///
/// The network and IPC namespaces exist as soon as a container is created, so they can be shared
/// before that container is started.
fn namespace_of(
    runtime: &Runtime,
    kind: &'static str,
    name: &str,
    id: &ContainerId,
) -> Result<SharedNamespace, OptionError> {
    let can_share =
        |status| status == ContainerStatus::Running || (status == ContainerStatus::Created && name != "pid");
    let running = runtime.registry.get(id).ok().filter(|c| can_share(c.status()));
    let process = running.and_then(|container| container.live_state.lock().init);
    let not_running = || OptionError::NotRunning { kind, id: id.clone() };
    let process = process.ok_or_else(not_running)?;
    let theirs = fs::read_link(format!("/proc/{}/ns/{name}", process.pid)).map_err(|_| not_running())?;
    let is_host = fs::read_link(format!("/proc/self/ns/{name}")).is_ok_and(|own| own == theirs);
    Ok(if is_host { SharedNamespace::Host } else { SharedNamespace::Process(process) })
}

/// Where the files for name resolution, such as `/etc/hosts`, come from.
enum NetworkFiles {
    /// The runtime generates the files.
    Generated,
    /// The files are copied from the machine or from another container with the same network.
    Inherited { hostname: String, hosts: String, resolv_conf: String },
}

impl NetworkFiles {
    fn of(namespaces: &SharedNamespaces) -> Self {
        match namespaces.network {
            SharedNamespace::Own => Self::Generated,
            SharedNamespace::Host => {
                let [_, hosts, resolv_conf] = FILES.map(|path| fs::read_to_string(path).unwrap_or_default());
                Self::Inherited { hostname: machine_name(), hosts, resolv_conf }
            }
            SharedNamespace::Process(process) => {
                let read = |path: &str| read_in_container(process, path).unwrap_or_default();
                let [hostname, hosts, resolv_conf] = FILES.map(read);
                Self::Inherited { hostname: hostname.trim().to_owned(), hosts, resolv_conf }
            }
        }
    }
}

fn machine_name() -> String {
    nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Reads a regular file of another container. The path is resolved within that container's root, so
/// a malicious symbolic link cannot lead to a file of the host.
fn read_in_container(process: ProcessId, path: &str) -> io::Result<String> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = openat(CWD, format!("/proc/{}/root", process.pid), flags, Mode::empty())?;
    if !is_alive(process) {
        return Err(io::ErrorKind::NotFound.into());
    }
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let file = File::from(openat2(&root, path, flags, Mode::empty(), resolve)?);
    if !file.metadata()?.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut bytes = Vec::new();
    file.take(FILE_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the hostname of a container. By default, a container that shares the network of the
/// machine or of another container also shares its hostname. *Source:* Docker.
fn hostname(id: &ContainerId, spec: &ContainerSpec, network: &NetworkFiles) -> Result<String, OptionError> {
    match (&spec.hostname, &spec.namespaces.uts) {
        (Some(_), NamespaceMode::Host) => {
            let reason = "the container then has the hostname of the machine and cannot have its own".to_owned();
            return Err(OptionError::Namespace { kind: "uts", reason });
        }
        (Some(name), _) => return Ok(name.clone()),
        (None, NamespaceMode::Host) => return Ok(machine_name()),
        (None, _) => {}
    }
    Ok(match network {
        NetworkFiles::Inherited { hostname, .. } if is_hostname(hostname) => hostname.clone(),
        _ => default_hostname(id.as_str()).to_owned(),
    })
}

fn is_hostname(name: &str) -> bool {
    (1..=HOSTNAME_MAX).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
}

/// Returns the mounts in the order in which they must be attached. A container in the IPC namespace
/// of the machine also gets the shared memory of the machine.
fn mounts(spec: &ContainerSpec, namespaces: &SharedNamespaces) -> Result<Vec<Mount>, OptionError> {
    let mut mounts = spec.mounts.clone();
    let has_own = mounts.iter().any(|mount| clean_path(&mount.target) == SHARED_MEMORY);
    if namespaces.ipc == SharedNamespace::Host && !has_own {
        mounts.push(Mount {
            target: SHARED_MEMORY.to_owned(),
            source: MountSource::Path { path: SHARED_MEMORY.into(), subpath: String::new(), recursive: false },
            access: MountAccess::Writable,
            propagation: Propagation::Rprivate,
        });
    }
    targets::plan(&mounts).map_err(|(target, reason)| OptionError::Mount { target, reason })
}

fn sysctls(spec: &ContainerSpec, namespaces: &SharedNamespaces) -> Result<Vec<(String, String)>, OptionError> {
    let mut wanted = spec.sysctls.clone();
    if !spec.domainname.is_empty() {
        wanted.entry("kernel.domainname".to_owned()).or_insert_with(|| spec.domainname.clone());
    }
    sysctl::parameters(&wanted, namespaces)
}

fn filter(spec: &ContainerSpec, capabilities: CapabilitySet) -> Result<FilterChoice, OptionError> {
    Ok(match &spec.seccomp {
        SeccompProfile::Default if !spec.privileged => FilterChoice::Default,
        SeccompProfile::Default | SeccompProfile::Unconfined => FilterChoice::Unconfined,
        SeccompProfile::Custom(text) => {
            let kernel = skep_common::kernel::release();
            let program = profile::compile(text, capabilities, &kernel);
            FilterChoice::Custom(program.map_err(|e| OptionError::Seccomp { reason: e.to_string() })?)
        }
    })
}

fn limits(spec: &ContainerSpec) -> Result<Vec<ProcessLimit>, OptionError> {
    let limit =
        |ulimit| ProcessLimit::new(ulimit).map_err(|reason| OptionError::Limit { name: ulimit.name.clone(), reason });
    spec.ulimits.iter().map(limit).collect()
}

fn oom_score_adj(spec: &ContainerSpec) -> Result<i32, OptionError> {
    let value = spec.oom_score_adj;
    if (-1000..=1000).contains(&value) { Ok(value) } else { Err(OptionError::OomScore { value }) }
}
