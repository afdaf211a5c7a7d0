//! `skep swarm`: creates, joins and leaves a swarm.
//!
//! [`token`] manages the join tokens. [`ca`] manages the root certificate. [`lock`] manages the
//! unlock key. [`update`] changes the settings of the swarm.

mod acme;
mod ca;
mod lock;
mod notify;
mod token;
mod update;

use std::time::Duration;

use clap::{Args, Subcommand};
use skep_proto::model::moment::millis;
use skep_proto::pb;

use super::connect::Daemon;
use super::format::units::parse_duration;
use super::json::id_text;
use super::machines::{until_interrupted, upgrade};
use super::node::{AvailabilityArg, warn_about_two_managers};
use super::output::{print, print_to_stderr};

/// The error message if the daemon's reply does not contain the cluster.
const NO_CLUSTER: &str =
    "read the daemon's answer: it contains no cluster; check that the client and the daemon have the same version";

/// Manage the swarm
#[derive(Debug, Subcommand)]
pub(crate) enum SwarmCommand {
    /// Display and rotate the root CA
    Ca(ca::CaFlags),
    /// Initialize a swarm
    Init(InitFlags),
    /// Join a swarm as a node
    Join(JoinFlags),
    /// Manage join tokens
    JoinToken(token::JoinTokenFlags),
    /// Leave the swarm
    Leave(LeaveFlags),
    /// Unlock the manager on this machine
    Unlock,
    /// Display and rotate the key that unlocks managers
    UnlockKey(lock::UnlockKeyFlags),
    /// Update the swarm
    Update(update::SwarmUpdateFlags),
    /// Replace Skep on one node after the other, through SSH
    Upgrade(upgrade::SwarmUpgradeFlags),
}

/// Flags for the addresses and the availability of the local node.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct AddressFlags {
    /// Advertised address: an IP or an interface, optionally with a port
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ADDRESS")]
    pub(crate) advertise_addr: String,
    /// Listen address: an IP, optionally with a port (default: all addresses of the machine, port
    /// 2377)
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ADDRESS")]
    pub(crate) listen_addr: String,
    /// Availability of the node; a drained node runs no tasks of services
    #[arg(long, value_enum, default_value = "active")]
    pub(crate) availability: AvailabilityArg,
}

/// Flags of `swarm init`.
#[derive(Args, Clone, Debug)]
pub(crate) struct InitFlags {
    #[command(flatten)]
    address: AddressFlags,
    /// Address or interface for the traffic of containers between nodes (default: the advertised
    /// address)
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ADDRESS")]
    data_path_addr: String,
    /// Dispatcher heartbeat period (default: 1s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    dispatcher_heartbeat: Option<Duration>,
    /// Time for which a node keeps its tasks while only its daemon is away (default: 1m)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "force_new_cluster")]
    daemon_grace_period: Option<Duration>,
    /// Task history retention limit (default: 5)
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    task_history_limit: Option<i32>,
    /// Validity period for node certificates (default: 2160h)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    cert_expiry: Option<Duration>,
    /// Interval between two heartbeats of the managers' leader; cannot be changed later (default:
    /// 100ms)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    raft_heartbeat: Option<Duration>,
    /// Time without a heartbeat after which the managers elect another leader, at least five
    /// heartbeat intervals; cannot be changed later (default: 1s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    raft_election: Option<Duration>,
    /// Range from which the subnets of overlay networks are taken; cannot be changed later
    /// (default: 10.0.0.0/8)
    #[arg(long, value_name = "CIDR", value_delimiter = ',', conflicts_with = "force_new_cluster")]
    default_addr_pool: Vec<String>,
    /// Prefix length of these subnets (default: 24)
    #[arg(long, value_name = "BITS", conflicts_with = "force_new_cluster")]
    default_addr_pool_mask_length: Option<u32>,
    /// UDP port for the traffic of containers between nodes; cannot be changed later (default:
    /// 4789)
    #[arg(long, value_name = "PORT", conflicts_with = "force_new_cluster")]
    data_path_port: Option<u32>,
    /// Enable autolock: a manager that starts again needs an unlock key
    #[arg(long)]
    autolock: bool,
    /// Make this manager the only manager of its swarm, after the other managers were lost
    #[arg(
        long,
        conflicts_with_all = ["dispatcher_heartbeat", "task_history_limit", "cert_expiry", "availability", "autolock", "raft_heartbeat", "raft_election"]
    )]
    force_new_cluster: bool,
}

/// Flags of `swarm join`.
#[derive(Args, Clone, Debug)]
pub(crate) struct JoinFlags {
    /// Token for entry into the swarm
    #[arg(long)]
    token: String,
    #[command(flatten)]
    address: AddressFlags,
    /// Address or interface for the traffic of containers between nodes (default: the advertised
    /// address)
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ADDRESS")]
    data_path_addr: String,
    /// Address of a manager in the swarm
    #[arg(value_name = "HOST:PORT")]
    remote: String,
}

/// Flags of `swarm leave`.
#[derive(Args, Clone, Debug)]
pub(crate) struct LeaveFlags {
    /// Force this node to leave the swarm, ignoring warnings
    #[arg(short, long)]
    force: bool,
}

/// Runs a subcommand of `swarm`.
///
/// # Errors
/// Returns the error of the subcommand.
pub(crate) async fn run(daemon: &Daemon, command: SwarmCommand) -> anyhow::Result<()> {
    match command {
        SwarmCommand::Ca(flags) => ca::run(daemon, &flags).await?,
        SwarmCommand::Init(flags) => {
            let reply = daemon.local().swarm_init(flags.request()).await?.into_inner();
            if !flags.force_new_cluster {
                crate::context::forget_swarm();
            }
            print(&if flags.force_new_cluster { new_cluster_message(&reply) } else { initialized(&reply) })?;
        }
        SwarmCommand::Join(flags) => {
            let reply = daemon.local().swarm_join(flags.request()).await?.into_inner();
            crate::context::forget_other_swarm(daemon).await;
            print(&joined(&reply))?;
            reply.warnings.iter().try_for_each(|warning| print_to_stderr(&format!("WARNING: {warning}")))?;
            if reply.role() == pb::NodeRole::Manager && !reply.already_member {
                warn_about_two_managers(daemon).await?;
            }
        }
        SwarmCommand::JoinToken(flags) => token::run(daemon, &flags).await?,
        SwarmCommand::Leave(flags) => {
            let reply = daemon.local().swarm_leave(pb::SwarmLeaveRequest { force: flags.force }).await?.into_inner();
            print("Node left the swarm.\n")?;
            for warning in reply.warning.lines() {
                print_to_stderr(&format!("WARNING: {warning}"))?;
            }
        }
        SwarmCommand::Unlock => lock::unlock(daemon).await?,
        SwarmCommand::UnlockKey(flags) => lock::unlock_key(daemon, &flags).await?,
        SwarmCommand::Update(flags) => update::run(daemon, &flags).await?,
        SwarmCommand::Upgrade(flags) => until_interrupted(upgrade::run(daemon, &flags)).await?,
    }
    Ok(())
}

impl InitFlags {
    fn request(&self) -> pb::SwarmInitRequest {
        pb::SwarmInitRequest {
            listen_addr: self.address.listen_addr.clone(),
            advertise_addr: self.address.advertise_addr.clone(),
            availability: self.address.availability.to_proto().into(),
            heartbeat_ms: self.dispatcher_heartbeat.map_or(0, millis),
            daemon_grace_ms: self.daemon_grace_period.map(millis),
            task_history_limit: self.task_history_limit.unwrap_or(0),
            has_task_history_limit: self.task_history_limit.is_some(),
            certificate_life_ms: self.cert_expiry.map_or(0, millis),
            autolock: self.autolock,
            raft_heartbeat_ms: self.raft_heartbeat.map_or(0, millis),
            raft_election_ms: self.raft_election.map_or(0, millis),
            force_new_cluster: self.force_new_cluster,
            address_pools: self.default_addr_pool.clone(),
            subnet_bits: self.default_addr_pool_mask_length.unwrap_or(0),
            data_path_port: self.data_path_port.unwrap_or(0),
            force_rotate: 0,
            snapshot_interval: 0,
            kept_entries: 0,
            data_path_addr: self.data_path_addr.clone(),
        }
    }
}

impl JoinFlags {
    fn request(&self) -> pb::SwarmJoinRequest {
        pb::SwarmJoinRequest {
            remote: self.remote.clone(),
            token: self.token.clone(),
            data_path_addr: self.data_path_addr.clone(),
            listen_addr: self.address.listen_addr.clone(),
            advertise_addr: self.address.advertise_addr.clone(),
            availability: self.address.availability.to_proto().into(),
        }
    }
}

fn initialized(reply: &pb::SwarmInitReply) -> String {
    let lock = if reply.unlock_key.is_empty() { String::new() } else { lock::how_to_unlock(&reply.unlock_key) + "\n" };
    format!(
        "Swarm initialized: current node ({}) is now a manager.\n\n{}To add a manager to this swarm, run 'skep swarm \
         join-token manager' and follow the instructions.\n\n{lock}",
        id_text(&reply.node_id),
        how_to_join(pb::NodeRole::Worker, &reply.worker_token, &reply.advertise_addr)
    )
}

fn joined(reply: &pb::SwarmJoinReply) -> String {
    match reply.already_member {
        true => "This node has found its swarm again; its tasks were not touched.\n".to_owned(),
        false => format!("This node joined a swarm as a {}.\n", role_word(reply.role())),
    }
}

/// Returns the message after `--force-new-cluster`, with instructions for the lost managers.
fn new_cluster_message(reply: &pb::SwarmInitReply) -> String {
    let node = id_text(&reply.node_id);
    let others = match reply.lost_managers.as_slice() {
        [] => String::new(),
        all => format!(
            "Lost managers: {}. A lost manager that comes back joins again automatically. Remove a manager that never comes back:\n\n    \
             skep node rm --force NODE\n\n",
            all.join(", ")
        ),
    };
    format!(
        "This node ({node}) is now the only manager of its swarm.\n\n{others}To add a manager to this swarm, run 'skep swarm join-token \
         manager' and follow the instructions.\n\n"
    )
}

fn how_to_join(role: pb::NodeRole, token: &str, address: &str) -> String {
    format!(
        "To add a {} to this swarm, run the following command:\n\n    skep swarm join --token {token} {address}\n\n",
        role_word(role)
    )
}

fn role_word(role: pb::NodeRole) -> &'static str {
    super::json::node::role_word(role.into())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(subcommand)]
        command: SwarmCommand,
    }

    fn parsed(line: &str) -> SwarmCommand {
        TestCommand::try_parse_from(["swarm"].into_iter().chain(line.split_whitespace())).unwrap().command
    }

    #[test]
    fn swarm_init_without_flags_sends_default_values() {
        let SwarmCommand::Init(flags) = parsed("init") else { panic!() };
        let wanted = pb::SwarmInitRequest { availability: pb::Availability::Active.into(), ..Default::default() };
        assert_eq!(flags.request(), wanted);
    }

    #[test]
    fn values_of_init_and_join_flags_are_sent_in_the_request() {
        let line = "init --advertise-addr eth0 --listen-addr 0.0.0.0:2378 --availability drain --dispatcher-heartbeat 2s \
                    --task-history-limit -1 --cert-expiry 1h --autolock --raft-heartbeat 50ms --raft-election 500ms";
        let SwarmCommand::Init(flags) = parsed(line) else { panic!() };
        let wanted = pb::SwarmInitRequest {
            listen_addr: "0.0.0.0:2378".into(),
            advertise_addr: "eth0".into(),
            availability: pb::Availability::Drain.into(),
            heartbeat_ms: 2_000,
            task_history_limit: -1,
            has_task_history_limit: true,
            certificate_life_ms: 3_600_000,
            autolock: true,
            raft_heartbeat_ms: 50,
            raft_election_ms: 500,
            force_new_cluster: false,
            ..Default::default()
        };
        assert_eq!(flags.request(), wanted);
        let SwarmCommand::Join(flags) = parsed("join --token T 10.0.0.1:2377") else { panic!() };
        assert_eq!((flags.request().remote.as_str(), flags.request().token.as_str()), ("10.0.0.1:2377", "T"));
    }

    #[test]
    fn force_new_cluster_flag_conflicts_with_swarm_configuration_flags() {
        let SwarmCommand::Init(flags) = parsed("init --force-new-cluster --advertise-addr 10.0.0.9") else { panic!() };
        assert!(flags.request().force_new_cluster);
        for flag in ["--autolock", "--cert-expiry 2h", "--availability drain", "--task-history-limit 3"] {
            let line = format!("swarm init --force-new-cluster {flag}");
            assert!(TestCommand::try_parse_from(line.split(' ')).is_err(), "{flag}");
        }
        let reply = pb::SwarmInitReply { lost_managers: vec!["m2".into(), "m3".into()], ..Default::default() };
        assert!(new_cluster_message(&reply).contains("Lost managers: m2, m3."), "{}", new_cluster_message(&reply));
    }

    #[test]
    fn init_message_is_the_same_as_in_docker() {
        let reply = pb::SwarmInitReply {
            node_id: vec![0; 16],
            worker_token: "TOKEN".into(),
            advertise_addr: "10.98.0.3:2377".into(),
            unlock_key: String::new(),
            lost_managers: Vec::new(),
        };
        let id = "0".repeat(25);
        let wanted = format!(
            "Swarm initialized: current node ({id}) is now a manager.\n\nTo add a worker to this swarm, run the following \
             command:\n\n    skep swarm join --token TOKEN 10.98.0.3:2377\n\nTo add a manager to this swarm, run 'skep \
             swarm join-token manager' and follow the instructions.\n\n"
        );
        assert_eq!(initialized(&reply), wanted);
        let locking = pb::SwarmInitReply { unlock_key: "SWMKEY-1-x".into(), ..reply };
        assert_eq!(initialized(&locking), format!("{wanted}{}\n", lock::how_to_unlock("SWMKEY-1-x")));
    }
}
