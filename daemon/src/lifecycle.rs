//! Starts and stops the daemon.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use skep_agent::executor::units::NodeUnits;
use skep_agent::executor::{TaskSettings, remove_task_files, with_scratch_recorded};
use skep_agent::network::NodeNetworks;
use skep_builder::Builder;
use skep_docker::{ApiConfig, DaemonSettings, DockerApi};
use skep_engine::container::{Containers, ContainersConfig};
use skep_engine::event::Events;
use skep_engine::image::{DiskWatermarks, Images};
use skep_engine::volume::Volumes;
use skep_image::registry::Registries;
use skep_proto::sys::essential;
use skep_runtime::keeper::Keeper;
use skep_runtime::{Runtime, RuntimeConfig};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::address::{self, BRIDGE_NAME, candidates};
use super::docker::SwarmInfo;
use super::gate::Gate;
use super::membership::{Membership, MembershipConfig, STOP_TIME_MAX};
use super::options::DaemonOptions;
use super::socket::listen;
use super::socket_group::{SocketGroups, admit_to_dir, admit_to_socket};
use super::swarm_events::SwarmEvents;
use super::task_sockets::TaskSockets;
use super::{metrics, threads};
use crate::audit::AuditQueue;
use crate::grpc::connection::serve;
use crate::grpc::local::LocalService;
use crate::grpc::router::Router;
use crate::remote::{ApiListener, Routes};
use crate::{KEEPER_WORD, SHIM_WORD, data_dir, docker_link, systemd, telemetry};

/// Subdirectory of the run directory that holds the secrets and executor state of each task.
const TASKS_DIR: &str = "tasks";

/// The running program. After an upgrade, its normal path may refer to another version.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// Tests set this variable to a smaller program for the image `skep/hello`.
const HELLO_VARIABLE: &str = "SKEP_TEST_HELLO";

/// The nftables table that the runtime owns.
const NFT_TABLE: &str = "skep";

/// Runs a node until it receives SIGTERM or SIGINT.
///
/// # Errors
/// If the daemon cannot start, or if its local socket closes.
pub fn main(options: &DaemonOptions) -> anyhow::Result<()> {
    // Close inherited file descriptors first, before this process opens any of its own.
    skep_runtime::shim::sys::close_inherited(first_unneeded_descriptor());
    skep_runtime::shim::sys::close_on_exec();
    if !nix::unistd::geteuid().is_root() {
        bail!("run a node: namespaces and cgroups need root; run it as root, or with sudo");
    }
    skep_runtime::features::check_system_calls()?;
    options.check()?;
    if options.background {
        // Detach from the terminal's session, so that the node survives when the terminal closes.
        // Ignore errors: `setsid` fails only for a process group leader, which has already
        // detached.
        let _ = nix::unistd::setsid();
    }
    telemetry::install(options.log_format);
    skep_image::registry::use_builtin_name_lookup();
    mount_hidden_cgroups();
    // Each connection of a node needs a file descriptor, and shells often allow only 1,024.
    skep_runtime::raise_open_files();
    threads::run(run(options)).context("start the async runtime")?
}

/// Returns the first file descriptor that this process does not need. The lower descriptors are the
/// standard streams and the sockets from systemd. *Source*: `sd_listen_fds(3)`.
fn first_unneeded_descriptor() -> u32 {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u32>().ok());
    let sockets = number("LISTEN_FDS").filter(|_| number("LISTEN_PID") == Some(std::process::id()));
    sockets.unwrap_or(0).saturating_add(3)
}

/// Mounts the cgroup hierarchies that are missing on this machine. If mounting fails, this node
/// runs no containers and reports the error.
fn mount_hidden_cgroups() {
    match skep_runtime::cgroup::ensure_mounted() {
        Ok(true) => tracing::info!("the machine shows no complete cgroup hierarchy; the daemon mounted its own"),
        Ok(false) => {}
        Err(error) => {
            let error = skep_proto::chain::chain(&error).to_string();
            tracing::warn!(%error, "cgroup hierarchies are missing and cannot be mounted");
        }
    }
}

async fn run(options: &DaemonOptions) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for signals")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for signals")?;
    // restic sends this signal to learn whether the owner of a lock still runs.
    let _hangup = signal(SignalKind::hangup()).context("listen for signals")?;
    let registry_settings = options.registry_settings()?;
    let default_log = options.container_logs.choice()?;
    let units = NodeUnits::discover(&options.node_generic_resource, &options.cdi_spec_dir)?.into();
    let groups = options.group.read()?;
    let _lock = data_dir::lock(&options.data_dir)?;
    let _run_lock = open_run_dir(&options.run_dir, groups)?;
    let remote = ApiListener::bind(&options.api)?;
    let keeper = Keeper::take_over(&options.run_dir, vec![OWN_PROGRAM.into(), KEEPER_WORD.into()]);
    let runtime = open_runtime(options, keeper.clone()).await?;
    let registries = Registries::new(runtime.images().clone(), registry_settings);
    // The engine starts containers, which may mount the socket.
    let docker = options.docker.listen(&options.run_dir, &keeper, groups.docker).await?;
    let engine = LocalResources::open(options, &runtime, registries.clone()).await?;
    let gate = Gate::closed("this daemon is starting");
    engine.containers.set_default_log(default_log);
    let (config, publish_api) = membership_config(options, &engine, &runtime, &keeper, units)?;
    let networks = config.tasks.networks.clone();
    let socket = listen(&options.run_dir.join("skep.sock"))?;
    admit_to_socket(&options.run_dir.join("skep.sock"), groups.main)?;
    let stop = CancellationToken::new();
    let membership = Membership::resume(config, gate.clone(), SwarmEvents::new(engine.events.clone())).await;
    if let Some(address) = options.metrics_addr {
        metrics::serve(address, membership.clone(), options.api.api_cert.clone(), stop.clone()).await?;
    }
    let audit = AuditQueue::default();
    let node = Arc::new(SwarmInfo { membership: Arc::clone(&membership), gate: gate.clone(), audit: audit.clone() });
    let reporter = audit.start(networks.clone(), node.clone());
    let api = engine.api(options, &runtime, node.clone())?;
    let docker = docker.serve(&api);
    publish_api.send_replace(Some(api.clone()));
    let (runtime, containers) = (Arc::clone(&runtime), engine.containers.clone());
    let local = LocalService { runtime, containers, registries, membership: Arc::clone(&membership), networks, audit };
    let router = Router::new(local, gate);
    let _loops = [crate::notify::start(router.clone()), crate::history::start(router.clone())];
    let followers = crate::follow::start(router.clone(), api.clone());
    let _saver = AbortOnDropHandle::new(tokio::spawn(crate::rescue::save_regularly(Arc::clone(&router.local))));
    let _remote = remote.map(|port| {
        let dashboard = crate::remote::dashboard::create(&options.run_dir);
        let routes = Routes { grpc: router.clone(), docker: api.clone(), dashboard, port: port.number() };
        port.serve(routes, node)
    });
    let mut serving = tokio::spawn(essential("the local socket", serve(socket, router, api.clone(), stop.clone())));
    tracing::info!(data_dir = %options.data_dir.display(), "the node is up");
    systemd::notify_ready();
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        _ = &mut serving => bail!("serve the local socket: it is closed, so no command can reach this node"),
    }
    tracing::info!("the node is stopping; its containers continue to run");
    drop(followers);
    api.close().await;
    drop(docker);
    engine.close().await;
    reporter.finish().await;
    stop_all(&membership, &stop).await;
    serving.abort();
    close_sockets(options, &keeper)
}

/// Returns the parts that the node needs in a swarm, and the channel that gives them the Docker API.
fn membership_config(
    options: &DaemonOptions,
    engine: &LocalResources,
    runtime: &Arc<Runtime>,
    keeper: &Keeper,
    units: Arc<NodeUnits>,
) -> anyhow::Result<(MembershipConfig, watch::Sender<Option<DockerApi>>)> {
    let networks = NodeNetworks::new(Arc::clone(runtime), options.run_dir.join("swarm-networks"));
    let history = crate::history::HistoryFeed::open(&options.history, &options.data_dir, networks.clone());
    let (publish_api, docker) = watch::channel(None);
    engine.containers.set_cluster_networks(Arc::new(networks.clone()));
    let managers = options.manager.iter().map(|text| address::remote(text)).collect::<anyhow::Result<_>>()?;
    let task_sockets = Arc::new(TaskSockets::take_over(keeper, publish_api.subscribe()));
    let config = MembershipConfig {
        tasks: TaskSettings {
            dir: options.run_dir.join(TASKS_DIR),
            gateway: runtime.network().bridge_address().addr(),
            networks,
            units,
            api_sockets: task_sockets.clone(),
            history: Arc::clone(&history.store),
        },
        data_dir: options.data_dir.clone(),
        run_dir: options.run_dir.clone(),
        hostname: options.node_name()?,
        newest_level: options.newest_level()?,
        labels: options.labels()?,
        runtime: Arc::clone(runtime),
        containers: engine.containers.clone(),
        registries: engine.images.registries().clone(),
        advertise: options.advertise_addr.clone(),
        managers,
        keeper: keeper.clone(),
        history,
        docker,
        task_sockets,
    };
    Ok((config, publish_api))
}

/// Locks the run directory, and lets the group of the sockets enter it.
fn open_run_dir(run_dir: &Path, groups: SocketGroups) -> anyhow::Result<data_dir::Lock> {
    if let Some(parent) = run_dir.parent().filter(|_| groups.main.is_some()) {
        fs::create_dir_all(parent).with_context(|| format!("create the directory {}", parent.display()))?;
    }
    let lock = data_dir::lock_run_dir(run_dir)?;
    admit_to_dir(run_dir, groups.docker)?;
    Ok(lock)
}

/// Removes the socket files. The Docker socket stays while containers run, because they may have
/// mounted it.
fn close_sockets(options: &DaemonOptions, keeper: &Keeper) -> anyhow::Result<()> {
    data_dir::remove_file(&options.run_dir.join("skep.sock"))?;
    if keeper.stay_if_needed() { Ok(()) } else { options.docker.remove_files(&options.run_dir) }
}

/// The containers, images and volumes of users on this machine.
struct LocalResources {
    containers: Containers,
    images: Images,
    volumes: Volumes,
    events: Events,
    builder: Builder,
    _garbage_collection: AbortOnDropHandle<()>,
}

impl LocalResources {
    /// Opens the engine. The containers that the previous daemon started continue to run.
    async fn open(options: &DaemonOptions, runtime: &Arc<Runtime>, registries: Registries) -> anyhow::Result<Self> {
        let events = Events::default();
        let images = Images::new(runtime.images().clone(), registries, events.clone());
        let volumes = Volumes::open(&options.data_dir, events.clone()).context("open the volumes")?;
        let config = ContainersConfig {
            data_dir: options.data_dir.clone(),
            run_dir: options.run_dir.clone(),
            runtime: Arc::clone(runtime),
            volumes: volumes.clone(),
            events: events.clone(),
        };
        let containers = Containers::open(config).await.context("open the containers")?;
        let networks = containers.networks().clone();
        let builder = Builder::open(&options.data_dir, Arc::clone(runtime), images.clone(), networks).await;
        let builder = builder.context("open the build cache")?;
        let collected = images.clone();
        let collection = tokio::spawn(async move { collected.collect_garbage(DiskWatermarks::default()).await });
        let _garbage_collection = AbortOnDropHandle::new(collection);
        Ok(Self { containers, images, volumes, events, builder, _garbage_collection })
    }

    async fn close(&self) {
        self.builder.close().await;
        self.containers.close().await;
    }

    fn api(&self, options: &DaemonOptions, runtime: &Runtime, node: Arc<SwarmInfo>) -> anyhow::Result<DockerApi> {
        let label = |(key, value): (String, String)| if value.is_empty() { key } else { format!("{key}={value}") };
        let settings = DaemonSettings {
            id: data_dir::daemon_id(&options.data_dir)?,
            hostname: options.node_name()?,
            data_dir: options.data_dir.clone(),
            labels: options.labels()?.into_iter().map(label).collect(),
            cgroup_version: runtime.cgroup_version().to_owned(),
            bridge_name: BRIDGE_NAME.to_owned(),
            bridge_address: runtime.network().bridge_address(),
            registry_mirrors: options.registry_mirror.clone(),
            insecure_registries: options.insecure_registry.clone(),
        };
        let api = DockerApi::new(ApiConfig {
            containers: self.containers.clone(),
            images: self.images.clone(),
            volumes: self.volumes.clone(),
            events: self.events.clone(),
            node,
            settings,
        });
        api.set_builder(self.builder.clone());
        Ok(api)
    }
}

async fn open_runtime(options: &DaemonOptions, keeper: Keeper) -> anyhow::Result<Arc<Runtime>> {
    let config = runtime_config(&options.data_dir, &options.run_dir, &systemd::use_containers_unit(options)?)?;
    let (bridge_address, settings) = options.network.settle(&options.data_dir)?;
    let runtime = Runtime::open_with_settings(RuntimeConfig { bridge_address, ..config }, keeper, settings).await?;
    runtime.network().warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
    if options.no_fast_path {
        runtime.network().turn_off_fast_path();
    }
    Ok(runtime)
}

async fn stop_all(membership: &Membership, stop: &CancellationToken) {
    let stopping = async {
        membership.config().history.close().await;
        membership.stop().await;
        membership.config().tasks.networks.store_now().await;
    };
    if tokio::time::timeout(STOP_TIME_MAX, stopping).await.is_err() {
        tracing::warn!("the clean stop took too long; the next start continues the unfinished work");
    }
    stop.cancel();
}

/// Returns the configuration of the runtime for these directories.
fn runtime_config(data_dir: &Path, run_dir: &Path, cgroup_parent: &str) -> anyhow::Result<RuntimeConfig> {
    let executable = Path::new(OWN_PROGRAM);
    let hello = std::env::var_os(HELLO_VARIABLE).unwrap_or_else(|| executable.into());
    Ok(RuntimeConfig {
        data_dir: data_dir.to_owned(),
        run_dir: run_dir.to_owned(),
        cgroup_parent: cgroup_parent.to_owned(),
        shim_command: vec![executable.into(), SHIM_WORD.into()],
        builtin_executable: fs::canonicalize(&hello).unwrap_or_else(|_| hello.into()),
        bridge_name: BRIDGE_NAME.to_owned(),
        bridge_address: crate::machine_network::USUAL[0],
        nft_table: NFT_TABLE.to_owned(),
    })
}

/// Removes everything that a node has created on this machine and in this network namespace. Keeps
/// the data directory and the run directory themselves.
///
/// # Errors
/// If something cannot be removed, or if a daemon uses one of the directories.
pub fn purge_node(data_dir: &Path, run_dir: &Path, cgroup_parent: &str) -> anyhow::Result<()> {
    let config = runtime_config(data_dir, run_dir, cgroup_parent)?;
    let tokio =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the async runtime")?;
    tokio.block_on(async {
        let _lock = data_dir::lock(data_dir)?;
        let _run_lock = data_dir::lock_run_dir(run_dir)?;
        skep_runtime::keeper::kill(run_dir);
        skep_edge::kill(run_dir);
        docker_link::withdraw(run_dir);
        Runtime::open(config).await?.purge().await.context("remove the containers")?;
        remove_task_files(&run_dir.join(TASKS_DIR)).context("remove the secrets of tasks")?;
        let volumes = Volumes::open(data_dir, Events::default()).context("open the volumes")?;
        tokio::task::spawn_blocking(move || volumes.unmount_unused()).await.context("unmount the volumes")
    })
}

/// Stops the containers of a node whose daemon has ended, and returns their number.
///
/// # Errors
/// If the daemon runs, or if a container does not end.
pub fn halt_node(data_dir: &Path, run_dir: &Path) -> anyhow::Result<usize> {
    if !nix::unistd::geteuid().is_root() {
        bail!("stop the containers: this needs root; run it as root, or with sudo");
    }
    if !run_dir.exists() {
        return Ok(0);
    }
    if let Some(pid) = data_dir::lock_holder(run_dir) {
        bail!("stop the containers: their daemon (process {pid}) would start them again; stop it first");
    }
    let _run_lock = data_dir::lock_run_dir(run_dir)?;
    skep_edge::halt(run_dir);
    // Each container needs two file descriptors.
    skep_runtime::raise_open_files();
    Ok(with_scratch_recorded(data_dir, || skep_engine::container::halt(data_dir, run_dir))?)
}

/// Returns the address of this machine for other machines, unless the user must choose one.
#[must_use]
pub fn only_address() -> Option<IpAddr> {
    let all = candidates().ok()?;
    let any = address::listen("").ok()?;
    address::advertise("", any, &all).ok().map(|address| address.ip())
}
