//! Prepares the machine for containers: directories, the base layer, cgroups, device rules and name
//! servers.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use skep_network::Network;

use super::RuntimeError;
use super::create::file_error;
use super::endpoints::Connections;
use super::limits::read;
use super::runtime::Runtime;
use crate::cgroup::device_access::{all_rules, own_rules_parent};
use crate::cgroup::{self, CgroupError, ControlGroup, DeviceAccess, DeviceControl, DeviceProgram};
use crate::container::{ContainerSpec, NetworkMode, RuntimeConfig, files};
use crate::rootfs::mounts::{FILES, MOUNT_POINTS, STEP_FILES};
use crate::shim::state::containers_dir;

/// Creates the directories for containers, and the base layer. Does nothing if they exist.
pub(crate) fn make_directories(config: &RuntimeConfig) -> Result<(), RuntimeError> {
    for dir in [containers_dir(&config.run_dir), containers_dir(&config.data_dir)] {
        fs::create_dir_all(&dir).map_err(file_error("create", &dir))?;
        // Only root may enter this directory, because it contains the files of all containers.
        // Programs in a container are not affected, because they access their files through the
        // container's mounts.
        fs::set_permissions(&dir, Permissions::from_mode(0o700)).map_err(file_error("set the mode of", &dir))?;
        spread_directories(&dir);
    }
    let for_steps = step_base_layer(&config.data_dir);
    make_mount_points(&for_steps, &STEP_FILES).map_err(file_error("create", &for_steps))?;
    let base = base_layer(&config.data_dir);
    make_base_layer(&base).map_err(file_error("create", &base))
}

/// Asks the filesystem to spread the subdirectories of `dir` over the disk, to keep inode
/// allocation fast. By default, ext4 searches one disk region for a free inode, and skips all
/// recently freed inodes. This search is slow after many containers were removed. Errors are
/// ignored, because other filesystems do not have this option.
fn spread_directories(dir: &Path) {
    let Ok(dir) = File::open(dir) else { return };
    if let Ok(flags) = ioctl_getflags(&dir) {
        let _ = ioctl_setflags(&dir, flags | IFlags::TOPDIR);
    }
}

/// Returns the path of the base layer, the lowest layer of every container. The base layer provides
/// the mount points that all containers need but most images lack. This saves time, because
/// creating these mount points takes ten times as long as the mounts themselves. Files in the image
/// override files in the base layer.
pub(crate) fn base_layer(data_dir: &Path) -> PathBuf {
    data_dir.join("base")
}

/// Returns the path of the base layer of build steps. As in BuildKit, a step sees no further files,
/// because it could copy them into the image, or fail to create its own.
pub(crate) fn step_base_layer(data_dir: &Path) -> PathBuf {
    data_dir.join("step-base")
}

/// A marker file. Programs use it to detect that they run in a container. *Source:* Docker.
const MARK: &str = "/.dockerenv";

/// Programs read the list of mounts from this file.
const MOUNTS: &str = "/etc/mtab";

fn make_base_layer(base: &Path) -> io::Result<()> {
    make_mount_points(base, &FILES)?;
    make_file(&below(base, MARK), 0o755)?;
    match symlink("/proc/mounts", below(base, MOUNTS)) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Sets the mode of each file explicitly, so that the mode does not depend on the umask.
fn make_mount_points(base: &Path, files: &[&str]) -> io::Result<()> {
    for dir in MOUNT_POINTS.map(|at| below(base, at)) {
        fs::create_dir_all(&dir)?;
        fs::set_permissions(&dir, Permissions::from_mode(0o755))?;
    }
    files.iter().try_for_each(|at| make_file(&below(base, at), 0o644))?;
    fs::set_permissions(base, Permissions::from_mode(0o755))
}

fn make_file(path: &Path, mode: u32) -> io::Result<()> {
    OpenOptions::new().create(true).append(true).open(path)?.set_permissions(Permissions::from_mode(mode))
}

fn below(base: &Path, at: &str) -> PathBuf {
    base.join(at.trim_start_matches('/'))
}

impl Runtime {
    /// Prepares the machine before the first container is created. On later calls, this function
    /// only checks the parent cgroup, and repairs it if another program has deleted or replaced it.
    pub(super) fn set_up_host(&self) -> Result<(), RuntimeError> {
        let mut prepared = self.prepared.lock();
        if prepared.is_none() {
            make_directories(&self.config)?;
            self.label_images()?;
            self.load_device_rules()?;
        }
        let parents = cgroup::parents(&self.hierarchies, &self.config.cgroup_parent);
        if prepared.is_none() || cgroup::inodes(&parents) != *prepared {
            cgroup::ensure_parent(&parents, &self.mounts())?;
            for group in &parents {
                let settings = cgroup::machine::limits(group, |file| read(group, file));
                cgroup::create(&ControlGroup { settings, ..group.clone() })?;
            }
            *prepared = cgroup::inodes(&parents);
        }
        Ok(())
    }

    /// Loads the eBPF program with the device rules into the kernel, if the machine needs it
    /// (cgroup v2). Returns an error if the machine has no way to restrict device access for
    /// containers.
    fn load_device_rules(&self) -> Result<(), RuntimeError> {
        let parents = cgroup::parents(&self.hierarchies, &self.config.cgroup_parent);
        match cgroup::device_control(&parents).ok_or(CgroupError::NoDeviceControl)? {
            DeviceControl::Program(_) if self.device_program.get().is_none() => {
                let _ = self.device_program.set(DeviceProgram::load()?);
            }
            _ => {}
        }
        Ok(())
    }

    /// Applies the device rules to the new cgroup of a container. Does nothing if the cgroup
    /// inherits the rules, or if the shim writes the rules.
    pub(crate) fn restrict_devices(&self, groups: &[ControlGroup], access: &DeviceAccess) -> Result<(), RuntimeError> {
        let restricted = match (cgroup::device_control(groups), access, self.device_program.get()) {
            (Some(DeviceControl::Inherited), DeviceAccess::Standard, _) => Ok(()),
            (Some(DeviceControl::Inherited), _, _) => self.ensure_own_rules_parent(),
            (Some(DeviceControl::Program(_)), DeviceAccess::All, _) => Ok(()),
            (Some(DeviceControl::Program(group)), DeviceAccess::Rules(rules), _) => {
                DeviceProgram::load_rules(&all_rules(rules)).and_then(|device_program| device_program.attach(group))
            }
            (Some(DeviceControl::Program(group)), DeviceAccess::Standard, Some(device_program)) => {
                device_program.attach(group)
            }
            _ => Err(CgroupError::NoDeviceControl),
        };
        restricted.map_err(RuntimeError::Cgroup)
    }

    /// Creates the v1 parent group for containers with their own device rules.
    fn ensure_own_rules_parent(&self) -> Result<(), CgroupError> {
        let parents = cgroup::parents(&self.hierarchies, &self.config.cgroup_parent);
        let Some((position, parent)) = own_rules_parent(&parents) else { return Ok(()) };
        cgroup::ensure_parent(&[parent], &self.mounts()[position..=position])
    }

    /// Returns warnings about this machine, for example that it cannot run containers, or that
    /// containers cannot resolve names.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let parents = cgroup::parents(&self.hierarchies, &self.config.cgroup_parent);
        let no_device_control = cgroup::device_control(&parents).is_none();
        let no_device_control = no_device_control
            .then(|| format!("this node cannot run containers: failed to {}", CgroupError::NoDeviceControl));
        let network = self.backend.network();
        let dns = dns_warning().filter(|_| network.is_none_or(|network| network.settings().dns.is_empty()));
        let machine = no_device_control.into_iter().chain(dns.map(str::to_owned)).chain(self.security.warning());
        machine.chain(network.into_iter().flat_map(Network::warnings)).collect()
    }

    /// Fills the empty DNS settings of a container with the defaults of the daemon. A container in
    /// the network of another one keeps the settings of that container.
    pub(super) fn with_dns_defaults(&self, mut spec: ContainerSpec) -> ContainerSpec {
        let is_guest = matches!(spec.namespaces.network, NetworkMode::Container(_));
        let Some(defaults) = self.backend.network().filter(|_| !is_guest).map(Network::settings) else { return spec };
        let servers: Vec<String> = defaults.dns.iter().map(ToString::to_string).collect();
        for (own, default) in [
            (&mut spec.dns, &servers),
            (&mut spec.dns_search, &defaults.dns_search),
            (&mut spec.dns_options, &defaults.dns_options),
        ] {
            if own.is_empty() {
                own.clone_from(default);
            }
        }
        spec
    }
}

/// The files that list name servers: the machine's `resolv.conf`, and the upstream server list of
/// systemd-resolved. The second file is needed because containers cannot reach systemd-resolved on
/// its loopback address.
const RESOLVER_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// Warning for a machine without a name server.
const NO_NAME_SERVER: &str = "containers on this node cannot resolve names outside their networks: /etc/resolv.conf has no working \
                              name server; add a server there, or use --dns";

fn resolver_texts() -> [String; 2] {
    RESOLVER_FILES.map(|path| fs::read_to_string(path).unwrap_or_default())
}

/// Returns the text of `/etc/resolv.conf` for a container. If the machine has no name server, logs a
/// warning, but only the first time.
pub(super) fn resolv_conf(runtime: &Runtime, spec: &ContainerSpec, connections: &Connections) -> String {
    let [own, upstream] = &resolver_texts();
    let has_server = !spec.dns.is_empty() || files::has_name_server([own, upstream], is_listening);
    if !has_server && !runtime.warned_no_dns.swap(true, Ordering::Relaxed) {
        tracing::warn!("{NO_NAME_SERVER}");
    }
    if connections.has_name_server {
        files::resolv_conf_with_names(spec, own)
    } else if connections.endpoints.is_empty() {
        files::resolv_conf(spec, [own, upstream])
    } else {
        files::resolv_conf_with_fallback(spec, [own, upstream])
    }
}

/// Returns a warning if the machine has no name server for containers.
fn dns_warning() -> Option<&'static str> {
    let [own, upstream] = &resolver_texts();
    (!files::has_name_server([own, upstream], is_listening)).then_some(NO_NAME_SERVER)
}

/// Returns whether a program listens on the DNS port of a loopback address. The function sends a
/// test datagram. It does not wait for a reply, because the kernel rejects a datagram to a closed
/// port before `send` returns.
fn is_listening(address: IpAddr) -> bool {
    let probe = || -> io::Result<Option<io::Error>> {
        let socket = UdpSocket::bind((address, 0))?;
        socket.connect((address, 53))?;
        socket.send(&[])?;
        socket.take_error()
    };
    matches!(probe(), Ok(None))
}
