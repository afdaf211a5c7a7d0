//! Runs the steps of `skep up` and `skep down` in order.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use skep_client::Exit;
use skep_client::shared::{Daemon, collect, get_service, wait_until_running};
use skep_common::terminal::quote;
use skep_daemon::data_dir;
use skep_daemon::lifecycle::purge_node;
use skep_network::{Lease, Network, NetworkConfig};
use skep_proto::pb;
use skep_runtime::ContainerId;
use tokio::time::{Instant, sleep};

use super::existing::ExistingNode;
use super::page::{PORT_FIRST, hello_spec, print_addresses, report, wait_for_answers};
use super::plan::{self, BRIDGE, NodeNetwork, TABLE, UpNode, UpPlan};
use super::{daemon, existing, namespace};

/// Name of the example service.
pub(super) const SERVICE: &str = "hello";

/// Maximum number of port numbers that `skep up` tries when it publishes the service.
const PORTS_MAX: u16 = 20;

/// Time limit until all nodes are ready. They need a few milliseconds, but the machine can be busy.
pub(super) const READY_TIME_MAX: Duration = Duration::from_secs(30);

/// Polling interval while waiting for the nodes to become ready.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(5);

const UNIT_DIRS: [&str; 3] = ["/etc/systemd/system", "/usr/lib/systemd/system", "/usr/local/lib/systemd/system"];

const CGROUP_PARENT: &str = "skep";
const DATA_DIR: &str = "/var/lib/skep";
pub(super) const RUN_DIR: &str = "/run/skep";

/// Options of `skep up`.
#[derive(Args, Clone, Debug)]
pub(crate) struct UpOptions {
    /// Number of nodes; several nodes run in separate network namespaces; with three or more nodes,
    /// three are managers
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=i64::from(plan::NODES_MAX)))]
    pub nodes: u8,
    /// Return as soon as the daemons answer, without waiting for the service
    #[arg(short, long)]
    pub detach: bool,
    #[command(flatten)]
    location: NodeLocation,
}

/// Options of `skep down`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DownOptions {
    /// Also remove a node that `skep up` did not create, with its swarm state and its images
    #[arg(short, long)]
    force: bool,
    /// Also remove the volumes with their data
    #[arg(short, long)]
    volumes: bool,
    #[command(flatten)]
    location: NodeLocation,
}

/// Directories and cgroup of the nodes.
#[derive(Args, Clone, Debug)]
struct NodeLocation {
    /// Parent cgroup of all containers, in each cgroup hierarchy
    #[arg(long, default_value = CGROUP_PARENT, value_name = "NAME")]
    cgroup_parent: String,
    /// Directory for everything that must survive a reboot
    #[arg(long, default_value = DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,
    /// Directory for sockets and the state of running containers
    #[arg(long, default_value = RUN_DIR, value_name = "DIR")]
    run_dir: PathBuf,
}

impl NodeLocation {
    /// Returns the flags that differ from their defaults, each with a space before it.
    fn flags(&self) -> String {
        let all = [
            ("data-dir", self.data_dir.to_string_lossy(), DATA_DIR),
            ("run-dir", self.run_dir.to_string_lossy(), RUN_DIR),
            ("cgroup-parent", self.cgroup_parent.as_str().into(), CGROUP_PARENT),
        ];
        let changed = all.iter().filter(|(_, value, default)| value != default);
        changed.map(|(name, value, _)| format!(" --{name} {}", quote(value))).collect()
    }

    fn plan_file(&self) -> PathBuf {
        self.data_dir.join("up.json")
    }

    fn plan(&self, nodes: u8) -> anyhow::Result<UpPlan> {
        plan::make_plan(nodes, &self.data_dir, &self.run_dir, &self.cgroup_parent)
    }

    /// Removes the run directory and the data directory. If a directory existed before `skep up`,
    /// removes only the files that were created by `skep up`. Tells the user what remains.
    fn clear(&self, existing: ExistingNode) -> anyhow::Result<()> {
        if !existing.daemon {
            remove_dir(&self.run_dir)?;
        }
        if !existing.data {
            remove_dir(&self.data_dir)?;
            let has_unit = UNIT_DIRS.iter().any(|dir| Path::new(dir).join("skep.service").exists());
            report(if has_unit && self.data_dir == Path::new(DATA_DIR) {
                "the node is gone, but skep.service can start a new one; `skep node rm --uninstall ssh://MACHINE` removes the program"
            } else {
                "nothing of skep is left on this machine, except for the program"
            });
            return Ok(());
        }
        remove_dir(&self.data_dir.join("nodes"))?;
        fs::remove_file(self.plan_file()).with_context(|| format!("remove {}", self.plan_file().display()))?;
        let daemon = if existing.daemon { "the daemon, which continues to run, and " } else { "" };
        report(&format!("kept, because `skep up` did not create it: {daemon}{}", self.data_dir.display()));
        Ok(())
    }

    /// Reads the plan that an earlier `skep up` has stored, if there is one.
    fn read_plan(&self) -> anyhow::Result<Option<UpPlan>> {
        let path = self.plan_file();
        match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).with_context(|| format!("parse {}", path.display())).map(Some),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    }
}

/// Runs `skep up`.
///
/// # Errors
/// If a step fails. `skep down` then removes what the earlier steps have created.
pub(crate) async fn up(options: &UpOptions) -> anyhow::Result<Exit> {
    require_root("up")?;
    let plan = prepare_plan(options)?;
    make_network(&plan)?;
    let mut daemons = Vec::new();
    for node in &plan.nodes {
        daemons.push(daemon::ensure(node).await?);
        report(&format!("node {} is up ({})", shown_name(node), node.host()));
    }
    make_swarm(&plan, &daemons).await?;
    wait_for_nodes(&plan, &daemons[0]).await?;
    let service = deploy(&plan, &daemons[0]).await?;
    if options.detach {
        print_addresses(&plan.nodes, &service, "will answer soon", &options.location.flags());
        return Ok(Exit::Done);
    }
    let exit = wait_until_running(&daemons[0], &service).await?;
    if exit == Exit::Done {
        wait_for_answers(&plan.nodes, &service).await?;
        print_addresses(&plan.nodes, &service, "answers", &options.location.flags());
    }
    Ok(exit)
}

/// Runs `skep down`.
///
/// # Errors
/// If something cannot be removed.
pub(crate) async fn down(options: &DownOptions) -> anyhow::Result<Exit> {
    require_root("down")?;
    let location = &options.location;
    let plan = match location.read_plan()? {
        Some(plan) if options.force => UpPlan { existing: ExistingNode::default(), ..plan },
        Some(plan) => plan,
        None => match existing::refusal(&location.data_dir, &location.run_dir).filter(|_| !options.force) {
            Some(refusal) => return Err(refusal),
            None => location.plan(1)?,
        },
    };
    if !options.volumes && !plan.existing.daemon {
        existing::check_volumes(plan.nodes.iter().map(|node| node.data_dir.as_path()))?;
    }
    for node in plan.nodes.iter().rev() {
        remove_node(node, plan.existing).await?;
    }
    if plan.nodes.iter().any(|node| node.network.is_some()) {
        network().remove_all().context("remove the nodes' network")?;
    }
    location.clear(plan.existing)?;
    Ok(Exit::Done)
}

fn require_root(verb: &str) -> anyhow::Result<()> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("skep"));
    let words: Vec<String> = std::env::args().skip(1).collect();
    bail!(
        "bring the swarm {verb}: namespaces and cgroups need root; run: sudo {} {}",
        program.display(),
        words.join(" ")
    )
}

/// Creates and stores the plan for `skep up`. The plan is stored before anything else is created,
/// so that `skep down` knows what to remove.
fn prepare_plan(options: &UpOptions) -> anyhow::Result<UpPlan> {
    let location = &options.location;
    let earlier = location.read_plan()?;
    let existing = earlier
        .as_ref()
        .map_or_else(|| ExistingNode::find(&location.data_dir, options.nodes), |earlier| Ok(earlier.existing))?;
    let wanted = UpPlan { existing, ..location.plan(options.nodes)? };
    if let Some(earlier) = earlier.filter(|earlier| *earlier != wanted) {
        let (wanted, earlier) = (counted(options.nodes.into()), counted(earlier.nodes.len()));
        bail!("bring up {wanted}: a swarm of {earlier} exists already; run `skep down` first");
    }
    data_dir::private_dir(&location.data_dir)?;
    let text = serde_json::to_vec_pretty(&wanted).context("encode the plan")?;
    fs::write(location.plan_file(), text).with_context(|| format!("write {}", location.plan_file().display()))?;
    Ok(wanted)
}

fn counted(nodes: usize) -> String {
    if nodes == 1 { "1 node".to_owned() } else { format!("{nodes} nodes") }
}

fn network() -> Network {
    let (bridge_name, bridge_address) = BRIDGE;
    let config = NetworkConfig { bridge_name: bridge_name.to_owned(), bridge_address, nft_table: TABLE.to_owned() };
    Network::new(config)
}

/// Gives each node its namespace and its address on the bridge.
fn make_network(plan: &UpPlan) -> anyhow::Result<()> {
    let network = network();
    let nodes: Vec<_> = plan.nodes.iter().filter_map(|node| Some((node, node.network.as_ref()?))).collect();
    // Register all nodes before reconciling. Reconciling removes the addresses of unknown nodes
    // from the firewall, which would disconnect the nodes of a running swarm.
    for (node, node_network) in &nodes {
        let (id, lease) = lease_of(node, node_network);
        network.restore(&id, lease);
    }
    network.reconcile().context("create the nodes' network")?;
    for (node, node_network) in nodes {
        connect(&network, node, node_network).with_context(|| format!("connect {} to the others", node.name))?;
    }
    Ok(())
}

fn lease_of(node: &UpNode, node_network: &NodeNetwork) -> (ContainerId, Lease) {
    let (_, bridge) = BRIDGE;
    let id = ContainerId::new(node.name.clone()).expect("node names are made of letters, digits and '-'");
    (id, Lease { address: node_network.address, prefix: bridge.prefix_len(), gateway: bridge.addr() })
}

fn connect(network: &Network, node: &UpNode, node_network: &NodeNetwork) -> anyhow::Result<()> {
    let (id, lease) = lease_of(node, node_network);
    namespace::ensure(&node_network.namespace)?;
    let connected =
        namespace::run_inside(&node_network.namespace, || Ok(Path::new("/sys/class/net").exists() && has_address()))?;
    if !connected {
        network.attach(&id, namespace::open(&node_network.namespace)?.as_fd(), lease)?;
    }
    Ok(())
}

/// Returns whether the network namespace of the calling thread already has its `eth0`.
fn has_address() -> bool {
    fs::read_to_string("/proc/thread-self/net/dev").is_ok_and(|text| text.contains("eth0:"))
}

/// Creates the swarm on the first node, and lets the other nodes join it. Nodes that are already in
/// the swarm do not change.
async fn make_swarm(plan: &UpPlan, daemons: &[Daemon]) -> anyhow::Result<()> {
    let (first, others) = plan.nodes.split_first().context("bring up a swarm without nodes")?;
    let manager = &daemons[0];
    if !is_member(manager).await? {
        let advertise = first.network.as_ref().map(|node_network| node_network.address.to_string());
        let request = pb::SwarmInitRequest {
            advertise_addr: advertise.unwrap_or_else(own_address),
            availability: pb::Availability::Active.into(),
            ..pb::SwarmInitRequest::default()
        };
        manager.local().swarm_init(request).await?;
    }
    for (number, (node, daemon)) in (1..).zip(others.iter().zip(&daemons[1..])) {
        let role = if number < plan.managers() { pb::NodeRole::Manager } else { pb::NodeRole::Worker };
        join(manager, node, daemon, role).await?;
    }
    Ok(())
}

/// Returns the address of this machine. If the machine has no address or several, returns the
/// loopback address, which is enough for a swarm of one node.
fn own_address() -> String {
    skep_daemon::lifecycle::only_address().map_or_else(|| "127.0.0.1".to_owned(), |address| address.to_string())
}

async fn is_member(daemon: &Daemon) -> anyhow::Result<bool> {
    let info = daemon.local().info(pb::InfoRequest {}).await?.into_inner();
    Ok(info.swarm() != pb::SwarmState::Inactive)
}

async fn join(manager: &Daemon, node: &UpNode, daemon: &Daemon, role: pb::NodeRole) -> anyhow::Result<()> {
    if is_member(daemon).await? {
        return Ok(());
    }
    let cluster = manager.control().get_cluster(pb::Empty {}).await?.into_inner();
    let tokens = cluster.cluster.unwrap_or_default();
    let token = if role == pb::NodeRole::Manager { tokens.manager_token } else { tokens.worker_token };
    let request = pb::SwarmJoinRequest {
        remote: cluster.manager_addresses.first().cloned().unwrap_or_default(),
        token,
        advertise_addr: node.network.as_ref().map(|node_network| node_network.address.to_string()).unwrap_or_default(),
        availability: pb::Availability::Active.into(),
        ..pb::SwarmJoinRequest::default()
    };
    daemon.local().swarm_join(request).await?;
    Ok(())
}

/// Waits until every node accepts tasks. Otherwise, the scheduler would not spread the tasks over
/// all nodes.
async fn wait_for_nodes(plan: &UpPlan, manager: &Daemon) -> anyhow::Result<()> {
    let deadline = Instant::now() + READY_TIME_MAX;
    loop {
        let nodes = collect(manager.control().list_nodes(pb::ListNodesRequest::default()).await?.into_inner()).await?;
        let ready = |entry: &&pb::NodeEntry| {
            let node = entry.node.as_ref();
            node.and_then(|node| node.status.as_ref()).is_some_and(|status| status.state() == pb::NodeState::Ready)
        };
        let count = nodes.iter().filter(ready).count();
        if count >= plan.nodes.len() {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("wait for all nodes to be ready: {count} of {} are; see `skep node ls`", plan.nodes.len());
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Deploys the service if it does not exist, and returns it.
async fn deploy(plan: &UpPlan, manager: &Daemon) -> anyhow::Result<pb::Service> {
    if let Ok(earlier) = get_service(manager, SERVICE).await {
        return Ok(earlier);
    }
    let request = pb::CreateServiceRequest { spec: Some(Box::new(hello_spec(free_port(plan)))), ..Default::default() };
    manager.control().create_service(request).await?;
    get_service(manager, SERVICE).await
}

/// Returns a free port for the example service. If the nodes run in their own network namespaces,
/// every port counts as free.
fn free_port(plan: &UpPlan) -> u16 {
    let own_network = plan.nodes.iter().any(|node| node.network.is_none());
    let free = |port: &u16| !own_network || TcpListener::bind(("0.0.0.0", *port)).is_ok();
    (PORT_FIRST..PORT_FIRST + PORTS_MAX).find(free).unwrap_or(PORT_FIRST)
}

fn shown_name(node: &UpNode) -> &str {
    if node.name.is_empty() { "1" } else { &node.name }
}

/// Removes a node: makes it leave its swarm, stops its daemon, and then deletes its containers and
/// files.
async fn remove_node(node: &UpNode, existing: ExistingNode) -> anyhow::Result<()> {
    if let Ok(daemon) = Daemon::connect(&node.host()).await {
        let is_member = is_member(&daemon).await;
        let left = daemon.local().swarm_leave(pb::SwarmLeaveRequest { force: true }).await;
        // Report a failure to leave the swarm only if the daemon existed before `skep up`, because
        // such a daemon keeps running. For any other daemon the failure does not matter, because
        // the code below stops the daemon and removes its files.
        if existing.daemon {
            return if is_member? { left.map(drop).map_err(Into::into) } else { Ok(()) };
        }
    }
    daemon::stop(node).await?;
    let (data_dir, run_dir, parent) = (node.data_dir.clone(), node.run_dir.clone(), node.cgroup_parent.clone());
    let purge = move || purge_node(&data_dir, &run_dir, &parent);
    match &node.network {
        None => std::thread::spawn(purge).join().expect("the purge does not panic")?,
        Some(node_network) if namespace::open(&node_network.namespace).is_ok() => {
            namespace::run_inside(&node_network.namespace, purge)?;
            namespace::remove(&node_network.namespace)?;
        }
        Some(_) => purge()?,
    }
    report(&format!("node {} is gone", shown_name(node)));
    Ok(())
}

/// Removes a directory with its content. If the directory is a mount point, for example of a
/// separate disk, the empty directory stays.
fn remove_dir(dir: &Path) -> anyhow::Result<()> {
    let is_empty = || fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy && is_empty() => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// Creates the network twice, then connects from the last node to the first one.
    fn connect_after_two_runs(plan: &UpPlan) -> anyhow::Result<()> {
        unshare(CloneFlags::CLONE_NEWNET)?;
        make_network(plan)?;
        make_network(plan)?;
        let [first, last] = [0, 2].map(|index| plan.nodes[index].network.clone().unwrap());
        let address = first.address;
        let listener = namespace::run_inside(&first.namespace, move || Ok(TcpListener::bind((address, 0))?))?;
        let target = listener.local_addr()?;
        let connect = move || Ok(TcpStream::connect_timeout(&target, Duration::from_secs(60))?);
        namespace::run_inside(&last.namespace, connect).map(drop)
    }

    #[test]
    fn remove_dir_empties_a_mount_point_instead_of_failing() {
        if !nix::unistd::geteuid().is_root() {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs root");
            println!("SKIP: this test needs root");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        // The new thread has its own mount namespace, so the mounts of the machine stay as they are.
        let thread = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            let script = "mount --make-rprivate / && mount -t tmpfs none \"$0\" && mkdir \"$0/images\"";
            assert!(std::process::Command::new("sh").args(["-c", script]).arg(&path).status().unwrap().success());
            remove_dir(&path).unwrap();
            assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
        });
        thread.join().unwrap();
    }

    #[test]
    fn second_up_command_keeps_the_nodes_connected() {
        if !nix::unistd::geteuid().is_root() {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs root");
            println!("SKIP: this test needs root");
            return;
        }
        let mut plan = plan::make_plan(3, Path::new("/data"), Path::new("/run"), "skep").unwrap();
        let mut names = Vec::new();
        for node_network in plan.nodes.iter_mut().filter_map(|node| node.network.as_mut()) {
            node_network.namespace = format!("{}-test-{}", node_network.namespace, std::process::id());
            names.push(node_network.namespace.clone());
        }
        // The new thread has its own network namespace, so the network of the machine stays as it is.
        let result = std::thread::spawn(move || connect_after_two_runs(&plan)).join();
        for name in &names {
            namespace::remove(name).unwrap();
        }
        result.unwrap().unwrap();
    }
}
