//! Examines whether this machine can run a node. It needs no running daemon, and changes nothing
//! except that the kernel loads the modules that a daemon would use. It starts one container, which
//! leaves nothing behind.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::statfs::{self, FsType};
use nix::sys::statvfs::FsFlags;
use skep_agent::executor::firewall::FirewallRules;
use skep_image::DiskWatermarks;
use skep_network::mesh::KernelFeatures;
use skep_proto::chain::chain;
use skep_proto::model::route::PEER_PORT;
use skep_runtime::cgroup::{self, DeviceProgram, Hierarchy, Version};
use skep_runtime::lifecycle::{TrialError, run_trial};
use skep_runtime::{RuntimeError, features, kernel};

use crate::address::{self, PORT_DEFAULT};
use crate::options::DaemonOptions;
use crate::{SHIM_WORD, config, data_dir, machine_network};

/// Filesystems that cannot hold the writable layers of containers.
const NO_LAYERS: [(FsType, &str); 4] = [
    (statfs::OVERLAYFS_SUPER_MAGIC, "overlayfs"),
    (statfs::NFS_SUPER_MAGIC, "NFS"),
    (statfs::FUSE_SUPER_MAGIC, "FUSE"),
    (statfs::MSDOS_SUPER_MAGIC, "FAT"),
];

/// How much a problem matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The node works, but without some feature.
    Warning,
    /// The node does not start, or runs no ordinary container.
    Error,
}

/// A problem of the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineProblem {
    /// How much the problem matters.
    pub severity: Severity,
    /// One sentence with what is wrong, what follows from it, and what to do.
    pub text: String,
}

/// The result for one part of the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineCheck {
    /// The name of the part.
    pub subject: &'static str,
    /// The problems of the part. The list is empty if the part is in order.
    pub problems: Vec<MachineProblem>,
}

/// Examines the machine for a daemon with the configuration file `file`, or with the default file.
/// The process must have a single thread.
///
/// # Errors
/// If the caller is not root.
pub fn examine(file: Option<&Path>) -> anyhow::Result<Vec<MachineCheck>> {
    if !nix::unistd::geteuid().is_root() {
        bail!("check this machine: the checks of the kernel need root; run it as root, or with sudo");
    }
    let options = config::load(file).map_err(anyhow::Error::from).and_then(|found| found.check().map(|()| found));
    let mut all = vec![("kernel", kernel_problems()), ("cgroups", cgroup_problems()), ("network", network_problems())];
    // A further error with the same cause would only hide the cure.
    let can_start = all.iter().flat_map(|(_, problems)| problems).all(|problem| problem.severity != Severity::Error);
    match options {
        Ok(options) => all.extend([
            ("configuration", Vec::new()),
            ("data directory", disk_problems(&options.data_dir).context("examine the data directory")?),
            ("confinement", confinement_problems(&options.data_dir)),
            ("addresses", address_problems(&options).context("examine the addresses")?),
            ("edge", edge_problems()),
            ("firewall", firewall_problems(&FirewallRules::read())),
        ]),
        Err(cause) => all.push(("configuration", vec![error(format!("failed to {cause:#}"))])),
    }
    if can_start {
        all.push(("container", Vec::from_iter(run_trial(SHIM_WORD).err().map(|failure| judge_trial(&failure)))));
    }
    Ok(all.into_iter().map(|(subject, problems)| MachineCheck { subject, problems }).collect())
}

/// Returns an error only if the containers of a daemon would fail too.
fn judge_trial(failure: &TrialError) -> MachineProblem {
    let cause = chain(failure);
    match failure {
        TrialError::Signal | TrialError::Proc => error(format!(
            "failed to {cause}, so databases and other programs would hang; correct the rule of AppArmor or SELinux \
             that the kernel's audit log names as denied"
        )),
        // The daemon has another cgroup, and its containers have other programs.
        TrialError::Prepare(_)
        | TrialError::Start(RuntimeError::Cgroup(_) | RuntimeError::Execute { .. })
        | TrialError::Exit { .. }
        | TrialError::Remove(_)
        | TrialError::Timeout => warning(format!("failed to {cause}; the containers of the daemon may still work")),
        TrialError::Start(_) => error(format!(
            "failed to {cause}; run Skep with all rights of root, outside of containers and other sandboxes"
        )),
    }
}

fn confinement_problems(data_dir: &Path) -> Vec<MachineProblem> {
    let obstacle = features::id_mapping_obstacle(data_dir);
    Vec::from_iter(obstacle.map(|why| warning(format!("confined stacks get only their network rules here: {why}"))))
}

fn error(text: impl Into<String>) -> MachineProblem {
    MachineProblem { severity: Severity::Error, text: text.into() }
}

fn warning(text: impl Into<String>) -> MachineProblem {
    MachineProblem { severity: Severity::Warning, text: text.into() }
}

/// Returns the problems whose requirement is not met.
fn unmet(cases: impl IntoIterator<Item = (bool, MachineProblem)>) -> Vec<MachineProblem> {
    cases.into_iter().filter(|(is_met, _)| !is_met).map(|(_, problem)| problem).collect()
}

/// Returns the sentence for kernel modules that are missing.
fn lacks(modules: &str, effect: &str) -> String {
    format!(
        "the kernel cannot load {modules}, so {effect}; install all modules of the running kernel (on Ubuntu: \
         linux-modules-extra), or reboot if the kernel was upgraded"
    )
}

fn kernel_problems() -> Vec<MachineProblem> {
    let namespaces = features::missing_namespaces().join(", ");
    let rebuild = |what: &str| error(format!("the kernel lacks {what}, so no container starts; use another kernel"));
    let mut problems = unmet([
        (namespaces.is_empty(), rebuild(&format!("the namespaces {namespaces}"))),
        (features::has_seccomp(), rebuild("seccomp filters")),
        (features::has_overlayfs(), error(lacks("overlay", "no container starts"))),
    ]);
    match (features::check_system_calls(), kernel::check_release(&kernel::release())) {
        (Err(missing), _) => problems.push(error(format!("failed to {missing}"))),
        (_, Err(untested)) => problems.push(warning(untested.to_string())),
        _ => {}
    }
    problems.extend(features::apparmor_warning().map(warning));
    problems
}

fn cgroup_problems() -> Vec<MachineProblem> {
    match cgroup::ensure_mounted().and_then(|_| cgroup::mounted()) {
        Ok(hierarchies) => judge_cgroups(&hierarchies, || DeviceProgram::load().is_ok()),
        Err(cause) => vec![error(format!("failed to {}; mount cgroup2 on /sys/fs/cgroup", chain(&cause)))],
    }
}

fn judge_cgroups(hierarchies: &[Hierarchy], has_device_program: impl FnOnce() -> bool) -> Vec<MachineProblem> {
    let has = |name| hierarchies.iter().any(|hierarchy| hierarchy.has(name));
    let has_v2 = hierarchies.iter().any(|hierarchy| hierarchy.version == Version::V2);
    let no_devices = "no cgroup can restrict devices, so no container starts; use a kernel with CONFIG_CGROUP_BPF, \
                      and mount cgroup2 on /sys/fs/cgroup";
    let missing = |name: &str| {
        warning(format!(
            "the controller {name} is missing, so containers with such a limit are refused; add cgroup_enable={name} \
             to the kernel's command line (on a Raspberry Pi: /boot/firmware/cmdline.txt), and reboot"
        ))
    };
    let controllers = ["memory", "cpu", "cpuset", "pids"].map(|name| (has(name), missing(name)));
    let others = [
        (has("io") || has("blkio"), missing("io")),
        (has("devices") || has_v2 && has_device_program(), error(no_devices)),
    ];
    unmet(controllers.into_iter().chain(others))
}

fn network_problems() -> Vec<MachineProblem> {
    match KernelFeatures::probe() {
        Ok(features) => judge_network(features),
        Err(cause) => {
            vec![error(format!("failed to create a network namespace: {cause}; run with all rights of root"))]
        }
    }
}

fn judge_network(kernel: KernelFeatures) -> Vec<MachineProblem> {
    let (no_network, no_encryption) = ("containers get no network", "encrypted networks do not work");
    let nftables = "nf_tables with nft_nat, nft_masq, nft_ct, nft_fib, nft_numgen and nft_reject";
    let filters = "sch_ingress and cls_bpf";
    let no_ipv6 = format!("IPv6 is off, so {no_encryption}; remove ipv6.disable=1 from the kernel's command line");
    let slow_tunnel = "encrypted networks are slow, and pause while the daemon restarts";
    unmet([
        (kernel.has_bridges, error(lacks("bridge and veth", no_network))),
        (kernel.has_nftables, error(lacks(nftables, no_network))),
        (kernel.has_vxlan, warning(lacks("vxlan", "networks and published ports do not reach other nodes"))),
        (kernel.has_bridge_filter, warning(lacks("nftables for bridges", "containers can use each other's addresses"))),
        (kernel.has_ebpf_filters, warning(lacks(filters, "traffic between containers is slower"))),
        (
            kernel.has_ebpf_filters || kernel.has_egress_hook,
            warning(lacks(filters, "other nodes cannot forward published ports to this one")),
        ),
        (kernel.has_ipv6, warning(no_ipv6)),
        (kernel.has_wireguard, warning(lacks("wireguard", if kernel.has_tun { slow_tunnel } else { no_encryption }))),
    ])
}

/// Examines the filesystem that holds the data directory, or that will hold it.
fn disk_problems(data_dir: &Path) -> anyhow::Result<Vec<MachineProblem>> {
    let data_dir = std::path::absolute(data_dir)?;
    let disk = statfs::statfs(data_dir.ancestors().find(|dir| dir.exists()).unwrap_or(&data_dir))?;
    let bad = |why: &str| format!("{} {why}; set data-dir to a directory on ext4 or XFS", data_dir.display());
    let kind = NO_LAYERS.iter().find(|(kind, _)| *kind == disk.filesystem_type()).map_or("", |found| found.1);
    let free_percent = (disk.blocks_available() * 100).checked_div(disk.blocks()).unwrap_or(100);
    let used_percent = 100_u64.saturating_sub(free_percent);
    let full = format!("the disk of {} is {used_percent}% full, so unused images are removed", data_dir.display());
    Ok(unmet([
        (kind.is_empty(), error(bad(&format!("is on {kind}, which cannot hold the files of containers")))),
        (!disk.flags().contains(FsFlags::ST_RDONLY), error(bad("is on a read-only filesystem"))),
        (disk.filesystem_type() != statfs::TMPFS_MAGIC, warning(bad("is in memory, so a reboot deletes all data"))),
        (used_percent < DiskWatermarks::default().high_percent.into(), warning(format!("{full}; free some space"))),
    ]))
}

/// Examines whether `swarm init` or `swarm join` could use these values of `--advertise-addr` and `--listen-addr`.
#[must_use]
pub fn examine_advertised(advertised: &str, listen: &str) -> MachineCheck {
    let chosen =
        address::listen(listen).and_then(|listen| address::advertise(advertised, listen, &address::candidates()?));
    let problems = Vec::from_iter(chosen.err().map(|cause| error(format!("failed to {cause:#}"))));
    MachineCheck { subject: "advertised address", problems }
}

fn address_problems(options: &DaemonOptions) -> anyhow::Result<Vec<MachineProblem>> {
    let is_member = data_dir::read_swarm(&options.data_dir).is_ok_and(|swarm| swarm.is_some());
    let taken = format!(
        "another program, such as a manager of Docker Swarm, uses the port {PORT_DEFAULT}/tcp; add \
         --listen-addr 0.0.0.0:2378 to `swarm init` and `swarm join`"
    );
    let overlaps = machine_network::overlaps(&options.data_dir)?.into_iter().map(warning);
    Ok(overlaps.chain(unmet([(is_member || !is_taken(PORT_DEFAULT), warning(taken))])).collect())
}

/// Examines the default ports. Only a running daemon knows the ports of its swarm.
fn edge_problems() -> Vec<MachineProblem> {
    let has_edge = is_taken(80) && is_edge(80).unwrap_or(false);
    let taken = [80, 443].into_iter().filter(|port| !has_edge && is_taken(*port)).map(|port| {
        format!("another program uses the port {port}/tcp; stop it, or use `skep swarm update --edge-ports`")
    });
    taken.map(|why| warning(format!("routes would not work, because {why}"))).collect()
}

/// Examines the default ports. A single machine needs only those for clients.
fn firewall_problems(firewall: &FirewallRules) -> Vec<MachineProblem> {
    let of_clients = [80, 443].into_iter().filter_map(|port| firewall.obstacle(port));
    let of_nodes = firewall.node_obstacle().into_iter().chain(firewall.obstacle(PEER_PORT));
    let of_clients = of_clients.map(|why| format!("routes would not work, because {why}"));
    let of_nodes = of_nodes.map(|why| format!("further nodes would not reach this one, because {why}"));
    of_clients.chain(of_nodes).map(warning).collect()
}

/// Returns whether the program on a port of this machine answers like an edge.
fn is_edge(port: u16) -> io::Result<bool> {
    let limit = Duration::from_secs(2);
    let mut stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), limit)?;
    stream.set_read_timeout(Some(limit))?;
    write!(stream, "GET {} HTTP/1.0\r\n\r\n", skep_edge::PING_PATH)?;
    let mut answer = String::new();
    stream.take(1024).read_to_string(&mut answer)?;
    Ok(answer.trim_end().ends_with("\r\n\r\nok"))
}

fn is_taken(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMPLETE: KernelFeatures = KernelFeatures {
        has_bridges: true,
        has_nftables: true,
        has_bridge_filter: true,
        has_vxlan: true,
        has_egress_hook: true,
        has_ebpf_filters: true,
        has_ipv6: true,
        has_wireguard: true,
        has_tun: true,
    };

    fn is_only(problems: &[MachineProblem], severity: Severity, words: &str) -> bool {
        matches!(problems, [only] if only.severity == severity && only.text.contains(words))
    }

    #[test]
    fn missing_network_feature_is_an_error_only_if_all_containers_need_it() {
        assert_eq!(judge_network(KernelFeatures { has_egress_hook: false, has_tun: false, ..COMPLETE }), []);
        let cases = [
            (KernelFeatures { has_nftables: false, ..COMPLETE }, Severity::Error, "nf_tables"),
            (KernelFeatures { has_vxlan: false, ..COMPLETE }, Severity::Warning, "linux-modules-extra"),
            (KernelFeatures { has_wireguard: false, ..COMPLETE }, Severity::Warning, "are slow"),
            (KernelFeatures { has_wireguard: false, has_tun: false, ..COMPLETE }, Severity::Warning, "do not work"),
        ];
        for (features, severity, words) in cases {
            assert!(is_only(&judge_network(features), severity, words), "{features:?}");
        }
    }

    #[test]
    fn failed_trial_is_an_error_only_if_the_machine_is_at_fault() {
        let id = skep_runtime::ContainerId::new("check").unwrap();
        let execute = RuntimeError::Execute { id: id.clone(), reason: "no loader".into(), code: 126 };
        for (failure, severity, words) in [
            (TrialError::Signal, Severity::Error, "failed to send a signal"),
            (TrialError::Proc, Severity::Error, "/proc/PID/exe"),
            (RuntimeError::Spawn { id, source: io::Error::other("no fork") }.into(), Severity::Error, "no fork"),
            (execute.into(), Severity::Warning, "no loader"),
            (io::Error::other("no tmpfs").into(), Severity::Warning, "no tmpfs"),
            (TrialError::Timeout, Severity::Warning, "within a minute"),
        ] {
            assert!(is_only(&[judge_trial(&failure)], severity, words), "{failure:?}");
        }
    }

    #[test]
    fn missing_cgroup_controller_is_named_with_its_cure() {
        let v2 = |names: &str| {
            let controllers = names.split(' ').map(str::to_owned).collect();
            [Hierarchy { version: Version::V2, controllers, mount: "/sys/fs/cgroup".into() }]
        };
        let all = v2("cpuset cpu io memory pids");
        assert_eq!(judge_cgroups(&all, || true), []);
        assert!(is_only(&judge_cgroups(&all, || false), Severity::Error, "CONFIG_CGROUP_BPF"));
        assert!(is_only(&judge_cgroups(&v2("cpuset cpu io pids"), || true), Severity::Warning, "cgroup_enable=memory"));
    }
}
