//! The command `node add`, which takes machines into the swarm.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use futures_util::future::join_all;
use skep_common::address::is_private;
use skep_proto::pb;

use super::addresses::{self, MachineAddresses};
use super::files::{ProgramFlags, ProgramKind, Programs};
use super::login::{Login, on_machine, parse_machine, with_result};
use super::nodes::{self, despite_election, until};
use super::swarm::ReachedSwarm;
use super::{connections, firewall, namesakes, sudo, transfer};
use crate::connect::{Daemon, HOST_DEFAULT};
use crate::context::{self, context_name};
use crate::error::{all, split_results};
use crate::exit::Exit;
use crate::format::units::parse_duration;
use crate::host::{DaemonHost, SSH_LABEL, SshHost};
use crate::json::id_text;
use crate::node::{AvailabilityArg, warn_about_two_managers};
use crate::output::{print, print_to_stderr};

/// Lifetime of the token for one join.
const TOKEN_LIFE_MS: u64 = 600_000;

const UNCHANGED: &str = "no machine was changed";
const REPEAT: &str = "correct this, and run the same command again to continue";

/// Flags of `node add`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeAddFlags {
    /// Add the machines as managers; the first machine of a new swarm is always one
    #[arg(long)]
    manager: bool,
    /// Found another swarm than the current one, and give its context this name
    #[arg(long, value_name = "NAME", value_parser = context_name)]
    new_swarm: Option<String>,
    /// Only install and start the daemon, as a restore or your own `swarm init` needs it
    #[arg(long, conflicts_with_all = ["manager", "new_swarm", "advertise_addr", "listen_addr", "availability", "firewall"])]
    install_only: bool,
    /// Advertised address: an interface of all machines, or an IP of the first one (default: a private network that the machines share, else the address in the URL)
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ADDRESS")]
    advertise_addr: String,
    /// Listen address of managers, such as :2379 (default: all addresses, port 2377)
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ADDRESS")]
    listen_addr: String,
    /// Open the ports of the swarm in ufw or firewalld, also on the earlier nodes, and 80 and 443 for everybody
    /// (53 too, if the swarm orders a wildcard certificate)
    #[arg(long)]
    firewall: bool,
    /// Availability of the nodes
    #[arg(long, value_enum, default_value = "active")]
    availability: AvailabilityArg,
    /// If sudo needs a password, let the user reach the daemon without one, which gives the rights of root (default: ask)
    #[arg(long)]
    sudo_rule: bool,
    #[command(flatten)]
    program: ProgramFlags,
    /// Time for each node to become ready
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,
    /// The machines, as ssh://[USER@]HOST[:PORT]; the user is root, or can run sudo
    #[arg(required = true, value_name = "MACHINE")]
    machines: Vec<String>,
}

/// A machine with an open login.
struct CheckedMachine {
    login: Login,
    /// The kind of the uploaded file, unless the machine has Skep.
    missing: Option<ProgramKind>,
    /// The answer of its daemon, if the machine is in a swarm.
    member: Option<pb::InfoReply>,
    /// The value of `--advertise-addr` for its daemon. If it is empty, the daemon chooses.
    advertised: String,
    /// The address at which the other nodes see the machine, if it is known.
    address: Option<IpAddr>,
}

/// Checks all machines, and then adds one after the other.
///
/// # Errors
/// If a machine fails the check, does not become ready, or does not reach the other nodes.
pub(crate) async fn run(host: &str, flags: &NodeAddFlags) -> anyhow::Result<Exit> {
    let hosts: Vec<SshHost> = flags.machines.iter().map(|text| parse_machine(text)).collect::<anyhow::Result<_>>()?;
    let programs = flags.program.read()?;
    let current =
        if flags.install_only || flags.new_swarm.is_some() { None } else { current_swarm(host, &hosts).await? };
    let prepared = prepare(hosts, programs, current.as_ref(), flags).await;
    let mut machines = prepared.map_err(|error| with_result(&error, UNCHANGED))?;
    let swarm = current.as_ref().map(|(swarm, _)| swarm);
    let gets_rule = decide_on_rule(&machines, swarm, flags).await.map_err(|error| with_result(&error, UNCHANGED))?;
    for machine in &mut machines {
        let installed = install(machine, gets_rule, flags).await;
        installed.map_err(|error| with_result(&on_machine(&machine.login.name, &error), REPEAT))?;
    }
    if !flags.install_only {
        let swarm = current.map(|(swarm, _)| swarm);
        let ports =
            open_ports(&mut machines, swarm.as_ref(), flags).await.map_err(|error| with_result(&error, REPEAT))?;
        join_machines(swarm, machines, &ports, flags).await.map_err(|error| with_result(&error, REPEAT))?;
    }
    Ok(Exit::Done)
}

/// Logs in to all machines, uploads the program to those without Skep, and runs its check.
async fn prepare(
    hosts: Vec<SshHost>,
    mut programs: Programs,
    current: Option<&(Daemon, Vec<u8>)>,
    flags: &NodeAddFlags,
) -> anyhow::Result<Vec<CheckedMachine>> {
    // The logins take turns, because each can ask a question.
    let mut results = Vec::new();
    for host in hosts {
        let name = host.name().to_owned();
        results.push(enter(&name, host).await.map_err(|error| on_machine(&name, &error)));
    }
    let (mut machines, errors) = split_results(results);
    all(errors)?;
    if !flags.install_only {
        check_membership(&machines, current.map(|(_, id)| id.as_slice()), flags)?;
        choose_addresses(&mut machines, current.map(|(swarm, _)| swarm), flags).await?;
    }
    upload(&mut machines, &mut programs, current.map(|(swarm, _)| swarm)).await?;
    let is_founding = current.is_none() && !flags.install_only;
    let new = machines.iter_mut().enumerate().filter(|(_, machine)| machine.member.is_none());
    let checks = new.map(|(index, CheckedMachine { login, advertised, .. })| async move {
        let skipped = if flags.firewall || firewall::is_active(login) { "firewall" } else { "" };
        let checked = login.check(skipped, &flags.for_check(advertised, index == 0 && is_founding)).await;
        checked.map_err(|error| on_machine(&login.name, &error))
    });
    all(split_results(join_all(checks).await).1)?;
    let closed = machines.iter().filter(|it| !flags.firewall && it.member.is_none() && firewall::is_active(&it.login));
    for machine in closed {
        machine
            .login
            .warn("its firewall is active; if it blocks the other nodes or the ports 80 and 443, add --firewall")?;
    }
    Ok(machines)
}

/// Chooses the address of the first machine of a new swarm. Each other machine has the address from which
/// it calls the leader.
async fn choose_addresses(
    machines: &mut [CheckedMachine],
    swarm: Option<&Daemon>,
    flags: &NodeAddFlags,
) -> anyhow::Result<()> {
    let known = join_all(machines.iter().map(|machine| MachineAddresses::of(&machine.login))).await;
    for (index, (machine, own)) in machines.iter_mut().zip(&known).enumerate() {
        flags.advertised(index == 0).clone_into(&mut machine.advertised);
        machine.address = match &machine.member {
            Some(info) => own.named(&info.address),
            None => own.named(&machine.advertised).or(own.named(&flags.listen_addr).filter(|ip| !ip.is_unspecified())),
        };
    }
    let (first, others) = machines.split_first_mut().expect("the command needs a machine");
    if swarm.is_none() && first.member.is_none() && first.advertised.is_empty() && first.address.is_none() {
        let others = others.iter_mut().map(|machine| &mut machine.login).zip(&known[1..]).collect();
        if let Some((address, why)) = addresses::for_founder(&known[0], others).await? {
            first.login.say(format!("the swarm uses {address}: {why}"))?;
            (first.advertised, first.address) = (address.to_string(), Some(address));
        }
    }
    let leader = match swarm {
        Some(swarm) => known[0].named(&until(flags.timeout, || join_address(swarm)).await?),
        None => first.address,
    };
    let Some(leader) = leader else { return Ok(()) };
    for (machine, own) in machines.iter_mut().zip(&known).filter(|(machine, _)| machine.address.is_none()) {
        let source = addresses::source_to(&mut machine.login, leader).await?;
        let public = own.behind_nat(source, leader).filter(|_| machine.advertised.is_empty());
        machine.address = public.or(source);
        if let Some(public) = public {
            machine.advertised = public.to_string();
        } else if is_private(leader) && source.is_some_and(|source| !is_private(source)) {
            machine
                .login
                .warn(format!("it is not on the private network of the leader {leader}, and may not reach it"))?;
        }
    }
    Ok(())
}

/// Returns the ports that the swarm needs, and opens them if the user has asked for that.
async fn open_ports(
    machines: &mut [CheckedMachine],
    swarm: Option<&Daemon>,
    flags: &NodeAddFlags,
) -> anyhow::Result<firewall::NeededPorts> {
    let is_manager = |machine: &&CheckedMachine| machine.member.as_ref().is_some_and(|info| info.manager);
    let daemon = match (swarm, machines.first().filter(is_manager)) {
        (Some(swarm), _) => Some(swarm.clone()),
        (None, Some(first)) => Some(first.login.daemon().await?),
        (None, None) => None,
    };
    let swarm = match daemon {
        Some(daemon) => Some(until(flags.timeout, || ReachedSwarm::read(daemon.clone())).await?),
        None => None,
    };
    let new = machines.iter().filter_map(|machine| machine.address).collect();
    let ports = firewall::ports(swarm.as_ref(), new, &flags.listen_addr).await?;
    if flags.firewall {
        if let Some(machine) = machines.iter().find(|machine| machine.address.is_none()) {
            bail!(
                "find the address of {} for the rules; name its IPv4 interface with --advertise-addr",
                machine.login.name
            );
        }
        let named = Vec::from_iter(machines.iter().filter_map(|it| Some(it.member.as_ref()?.node_id.clone())));
        let earlier = swarm.as_ref().map(|it| (it, it.nodes.iter().filter(|node| !named.contains(&node.id)).collect()));
        firewall::open(machines.iter_mut().map(|machine| &mut machine.login).collect(), earlier, &ports).await?;
    }
    Ok(ports)
}

async fn upload(
    machines: &mut [CheckedMachine],
    programs: &mut Programs,
    swarm: Option<&Daemon>,
) -> anyhow::Result<()> {
    let bare: Vec<&mut CheckedMachine> = machines.iter_mut().filter(|it| !it.login.facts.has("unit")).collect();
    for machine in &bare {
        let facts = &machine.login.facts;
        if let Some(swarm) = swarm.filter(|_| programs.bundle.is_some() && programs.choose(facts).is_err()) {
            let swarm = ReachedSwarm::read(swarm.clone()).await?;
            programs.files.extend(transfer::copy_from_manager(&swarm, facts.get("cpu")).await?);
        }
    }
    let mut results = Vec::new();
    for CheckedMachine { login, missing, .. } in bare {
        let file = programs.choose(&login.facts).map_err(|error| on_machine(&login.name, &error));
        *missing = file.as_ref().ok().map(|file| file.kind);
        results.push(file.map(|file| (login, file)));
    }
    let (uploads, errors) = split_results(results);
    all(errors)?;
    transfer::upload_all(uploads).await
}

/// Returns a manager and the id of its swarm, or `None` if the user has no swarm. A swarm that does not
/// answer is an error, because a second one must not replace it by surprise.
async fn current_swarm(host: &str, added: &[SshHost]) -> anyhow::Result<Option<(Daemon, Vec<u8>)>> {
    let is_absent = |path: &str| Path::new(path).try_exists().is_ok_and(|exists| !exists);
    let is_default = host == HOST_DEFAULT;
    if is_default && is_absent(host.trim_start_matches("unix://")) && is_absent("/var/lib/skep/swarm.json") {
        return Ok(None);
    }
    let is_added =
        matches!(DaemonHost::parse(host), Ok(DaemonHost::Ssh(own)) if added.iter().any(|it| it.name() == own.name()));
    let advice =
        "if all managers are lost, add --install-only and restore a backup, or --new-swarm NAME for an empty swarm";
    let swarm =
        Daemon::connect(host).await.map_err(|error| if is_added { with_result(&error, advice) } else { error })?;
    let info = swarm.local().info(pb::InfoRequest {}).await?.into_inner();
    if info.swarm() == pb::SwarmState::Inactive {
        ensure!(is_default, "add nodes: {} is in no swarm; to found one, add --new-swarm NAME", info.hostname);
        return Ok(None);
    }
    let cluster = swarm.control().get_cluster(pb::Empty {}).await?.into_inner().cluster.unwrap_or_default();
    ensure!(!cluster.worker_token.is_empty(), "add nodes: this needs the role admin; use another token");
    join_address(&swarm).await?;
    Ok(Some((swarm, info.cluster_id)))
}

async fn join_address(swarm: &Daemon) -> anyhow::Result<String> {
    let address = nodes::list(swarm).await?.pop().and_then(|leader| leader.manager).context("find the leader")?;
    let is_loopback = address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
    ensure!(
        !is_loopback,
        "add nodes: no other machine reaches the leader at {address}; restart it with --advertise-addr"
    );
    Ok(address)
}

async fn enter(name: &str, host: SshHost) -> anyhow::Result<CheckedMachine> {
    print(&format!("{name}: checking the machine\n"))?;
    let login = Login::open(name, DaemonHost::Ssh(host)).await?;
    let member = login.own_daemon().await?.filter(|info| !info.node_id.is_empty() || login.facts.has("member"));
    Ok(CheckedMachine { login, missing: None, member, advertised: String::new(), address: None })
}

/// Refuses machines of another swarm. Without a current swarm, the first machine decides.
fn check_membership(machines: &[CheckedMachine], current: Option<&[u8]>, flags: &NodeAddFlags) -> anyhow::Result<()> {
    let first = &machines[0];
    let cluster = current.or(first.member.as_ref().filter(|info| info.manager).map(|info| info.cluster_id.as_slice()));
    for CheckedMachine { login, member, .. } in machines {
        let Some(info) = member else { continue };
        let why = if !info.copy_notice.is_empty() {
            info.copy_notice.as_str()
        } else if info.swarm() != pb::SwarmState::Active {
            "it is in a swarm, but is locked or has an error; see `skep info` there"
        } else if cluster.is_none() {
            "it is in a swarm; name a manager of this swarm first, or run `skep swarm leave` there"
        } else if cluster != Some(info.cluster_id.as_slice()) {
            "it is in another swarm; run `skep swarm leave` there first"
        } else if flags.manager && !info.manager {
            "it is a worker of this swarm; use `skep node promote`"
        } else {
            continue;
        };
        bail!("add {}: {why}", login.name);
    }
    let name = flags.context_for(&first.login);
    ensure!(
        current.is_some() || context::is_free_for(&name, &first.login.address())?,
        "create the context {name}: it exists with another address; choose a name with --new-swarm"
    );
    Ok(())
}

/// Returns whether the user wants the rule of sudo. It is the same for workers, because roles change.
async fn decide_on_rule(
    machines: &[CheckedMachine],
    swarm: Option<&Daemon>,
    flags: &NodeAddFlags,
) -> anyhow::Result<bool> {
    if flags.sudo_rule || swarm.is_some_and(|swarm| !matches!(swarm.docker().host(), DaemonHost::Ssh(_))) {
        return Ok(flags.sudo_rule);
    }
    let needs = join_all(machines.iter().map(|machine| sudo::needs_rule(&machine.login))).await;
    let needy = machines.iter().zip(&needs).filter(|(_, needs)| **needs);
    let names = Vec::from_iter(needy.map(|(machine, _)| machine.login.name.as_str())).join(", ");
    if names.is_empty() {
        return Ok(false);
    }
    if sudo::agrees_to_rule(&names).await? {
        return Ok(true);
    }
    let why =
        format!("later commands cannot use {names}, because sudo needs a password; with --sudo-rule, {}", sudo::RULE);
    ensure!(swarm.is_some() || flags.install_only || !needs[0], "found the swarm: {why}");
    print_to_stderr(&format!("WARNING: {why}")).map(|()| false)
}

/// Installs and starts the daemon.
async fn install(machine: &mut CheckedMachine, gets_rule: bool, flags: &NodeAddFlags) -> anyhow::Result<()> {
    if let Some(kind) = machine.missing {
        machine.login.run(&format!("install_{}", kind.word())).await.context("install Skep")?;
    }
    machine.login.run("start").await.context("start the daemon")?;
    let login = &machine.login;
    let version = until(flags.timeout, || login.info()).await?.version;
    match machine.missing {
        Some(_) => login.say(format!("installed Skep {version} at {}", login.address()))?,
        None => login.say(format!("keeps its Skep {version}; `skep swarm upgrade` replaces it"))?,
    }
    if gets_rule { sudo::write_rule(&mut machine.login).await } else { Ok(()) }
}

async fn join_machines(
    current: Option<Daemon>,
    machines: Vec<CheckedMachine>,
    ports: &firewall::NeededPorts,
    flags: &NodeAddFlags,
) -> anyhow::Result<()> {
    let logins = Vec::from_iter(machines.iter().map(|machine| &machine.login));
    let (advice, has_firewall) = (firewall::advice(&logins, ports), logins.iter().any(|it| firewall::is_active(it)));
    let advised = |error: anyhow::Error, is_suspect: bool| {
        if is_suspect && !flags.firewall { with_result(&error, &advice) } else { error }
    };
    let swarm = match current {
        Some(swarm) => swarm,
        None => found(&machines[0], flags).await.map_err(|error| on_machine(&logins[0].name, &error))?,
    };
    let mut added = Vec::new();
    for CheckedMachine { login, advertised, .. } in machines {
        let joined = join(&swarm, &login, advertised, flags).await;
        let id = joined.map_err(|error| advised(on_machine(&login.name, &error), has_firewall))?;
        added.push((login, id));
        context::learn(&swarm).await;
    }
    let nodes = until(flags.timeout, || nodes::list(&swarm)).await?;
    let ids: Vec<&[u8]> = added.iter().map(|(_, id)| id.as_slice()).collect();
    namesakes::warnings(&nodes, &ids).iter().try_for_each(|text| print_to_stderr(&format!("WARNING: {text}")))?;
    connections::test(&swarm, &added, flags.timeout).await.map_err(|error| advised(error, true))?;
    if let Some(line) = snapshot_line(&swarm).await {
        print(&format!("{line}\n"))?;
    }
    warn_about_two_managers(&swarm).await
}

/// Says what a swarm with only the automatic target keeps. Also stores its key on this machine, because
/// only the managers have it, and a restore after their loss needs it.
async fn snapshot_line(swarm: &Daemon) -> Option<String> {
    let targets = swarm.backups().list_backup_targets(pb::ListBackupTargetsRequest {}).await.ok()?.into_inner().targets;
    let [target] = &targets[..] else { return None };
    if !target.is_automatic() {
        return None;
    }
    let request = pb::BackupTargetRequest { name: target.name.clone(), force: false };
    let key = swarm.backups().get_recovery_key(request).await.ok();
    let file = key.and_then(|it| context::store_recovery_key(&target.prefix, &it.into_inner().key).ok());
    let place = file.map_or_else(|| "`skep backup-target key nodes`".to_owned(), |it| it.display().to_string());
    Some(format!(
        "Other nodes keep snapshots of each volume (recovery key: {place}); only a bucket survives the loss of all \
         machines: see `skep backup-target add --help`."
    ))
}

async fn found(machine: &CheckedMachine, flags: &NodeAddFlags) -> anyhow::Result<Daemon> {
    let CheckedMachine { login, advertised, .. } = machine;
    let swarm = login.daemon().await?;
    if !login.info().await?.manager {
        let request = pb::SwarmInitRequest {
            listen_addr: flags.listen_addr.clone(),
            advertise_addr: advertised.clone(),
            availability: flags.availability.to_proto().into(),
            ..Default::default()
        };
        let reply = swarm.local().swarm_init(request).await?.into_inner();
        login.say(format!("founded a swarm at {}", reply.advertise_addr))?;
    }
    let name = flags.context_for(login);
    context::store_and_use(&name, &login.address())?;
    login.say(format!("commands use this swarm from now on, through the context {name}"))?;
    Ok(swarm)
}

/// Makes the machine a ready node, and returns its id.
async fn join(swarm: &Daemon, login: &Login, advertised: String, flags: &NodeAddFlags) -> anyhow::Result<Vec<u8>> {
    let mut id = login.info().await?.node_id;
    if id.is_empty() {
        let role = if flags.manager { pb::NodeRole::Manager } else { pb::NodeRole::Worker };
        let remote = until(flags.timeout, || join_address(swarm)).await?;
        login.say(format!("joining at {remote}"))?;
        let token = pb::TokenRequest { role: role.into(), valid_for_ms: TOKEN_LIFE_MS, uses: 1 };
        let created = despite_election(|| async { swarm.control().create_token(token).await }).await??;
        let request = pb::SwarmJoinRequest {
            remote,
            token: created.into_inner().token,
            listen_addr: flags.listen_addr.clone(),
            advertise_addr: advertised,
            availability: flags.availability.to_proto().into(),
            ..Default::default()
        };
        let reply = login.daemon().await?.local().swarm_join(request).await?.into_inner();
        reply.warnings.iter().try_for_each(|warning| login.warn(warning))?;
        id = reply.node_id;
    }
    // The managers would answer for the original of a copy.
    let copy_notice = until(flags.timeout, || await_session(login)).await?;
    ensure!(copy_notice.is_empty(), "add the machine: {copy_notice}");
    until(flags.timeout, || store_address(swarm, &id, login.address())).await?;
    until(flags.timeout, || nodes::require_working(swarm, login)).await?;
    let info = login.info().await?;
    login.say(format!("ready as the {} {}", if info.manager { "manager" } else { "worker" }, info.hostname))?;
    Ok(id)
}

/// Fails until the leader has answered the machine. Returns the notice for a copy of a node's disk.
async fn await_session(login: &Login) -> anyhow::Result<String> {
    let info = login.info().await?;
    let is_answered = !info.awaits_session || !info.copy_notice.is_empty();
    ensure!(is_answered, "reach the node: it is not ready; see `skep info` there");
    Ok(info.copy_notice)
}

async fn store_address(swarm: &Daemon, id: &[u8], address: String) -> anyhow::Result<()> {
    let entry = swarm.control().get_node(pb::RefRequest { r#ref: id_text(id) }).await?.into_inner();
    let node = entry.node.unwrap_or_default();
    let mut spec = node.spec.unwrap_or_default();
    if spec.labels.insert(SSH_LABEL.to_owned(), address.clone()) != Some(address) {
        let version = node.meta.unwrap_or_default().version;
        swarm.control().update_node(pb::UpdateNodeRequest { r#ref: id_text(id), version, spec: Some(spec) }).await?;
    }
    Ok(())
}

impl NodeAddFlags {
    fn context_for(&self, first: &Login) -> String {
        let hostname = context_name(first.facts.get("hostname")).ok();
        self.new_swarm.clone().or(hostname).unwrap_or_else(|| "swarm".to_owned())
    }

    /// Returns the advertised address of a machine. Only the first one can have the given IP.
    fn advertised(&self, is_first: bool) -> &str {
        let text = self.advertise_addr.as_str();
        let is_ip = text.parse::<SocketAddr>().is_ok() || text.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        if is_ip && !is_first { "" } else { text }
    }

    /// Returns the flags with which `system check` tries the addresses. A machine that joins needs no
    /// advertised address, because it takes the one from which it reaches the leader.
    fn for_check(&self, advertised: &str, is_founder: bool) -> Vec<String> {
        if advertised.is_empty() && !is_founder {
            return Vec::new();
        }
        vec![format!("--advertise-addr={advertised}"), format!("--listen-addr={}", self.listen_addr)]
    }
}
