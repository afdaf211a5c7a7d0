//! The faults, each with its victim and with what Skep promises during it. A fault undoes itself
//! before it returns. Its fixed times are the length of an outage, and never wait for a result.

use std::thread::sleep;
use std::time::Duration;

use crate::cluster::{Cluster, MANAGERS, NODES, STACK, WEB_REPLICAS};
use crate::machine::hostname;
use crate::sys::Signal::{self, Continue, Kill, Stop, Term};
use crate::{Result, Stack, wait_for};

/// What must hold during a fault. Each promise includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Promise {
    /// No acknowledged write is lost, no database runs twice, and the stack recovers by itself.
    DataStays,
    /// No container ends or starts.
    TasksStay,
    /// No request fails.
    Unnoticed,
}

/// The node that a fault hits.
#[derive(Clone, Copy, Debug)]
enum Target {
    /// A node with a web server, and without a database if possible.
    Web,
    /// The node of the database with this index. A stack with one database uses it for every index.
    Db(usize),
    Leader,
    Follower,
    Worker,
    All,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Upgrade,
    /// Signals the daemon, and brings it back after this many seconds.
    DaemonAway(Signal, u64),
    RestartInTurn,
    Demote,
    FlushRules,
    LinkDown,
    /// The switch drops the packets between nodes that match. The victim's port completes the rule.
    Lose(&'static str),
    Reboot,
    PowerCut,
    Drain,
    /// Replaces the tasks of the victim's service, in this order.
    Update(&'static str),
    MoveVolume,
    DrainWithVolumes,
}

/// The rows of the table of results. The upgrade must be first.
const FAULTS: [(&str, Action, &[Target]); 21] = {
    use Action::*;
    use Target::*;
    [
        ("rolling upgrade", Upgrade, &[All]),
        ("daemon away 1 s", DaemonAway(Term, 1), &[Web, Db(0), Leader]),
        ("daemons restarted in turn", RestartInTurn, &[All]),
        ("kill -9, 5 s", DaemonAway(Kill, 5), &[Web, Db(1)]),
        ("SIGTERM, 10 s", DaemonAway(Term, 10), &[Db(0), Db(1)]),
        ("kill -9, 20 s", DaemonAway(Kill, 20), &[Follower, Leader]),
        ("kill -9, 45 s", DaemonAway(Kill, 45), &[Db(0)]),
        ("SIGSTOP, 10 s", DaemonAway(Stop, 10), &[Worker, Leader]),
        ("demoted and promoted", Demote, &[Leader]),
        ("nft flush ruleset", FlushRules, &[Web, All]),
        ("link down 10 s", LinkDown, &[Web, Db(1)]),
        ("packets to the node lost, 15 s", Lose("ether type ip oifname"), &[Leader]),
        ("packets from the node lost, 15 s", Lose("ether type ip iifname"), &[Web]),
        ("4789/udp to the node lost, 15 s", Lose("udp dport 4789 oifname"), &[Web]),
        ("reboot, 15 s", Reboot, &[Db(0)]),
        ("power cut, boots 9 s apart", PowerCut, &[All]),
        ("drain", Drain, &[Web, Db(0)]),
        ("update, start-first", Update("start-first"), &[Web]),
        ("update, stop-first", Update("stop-first"), &[Web, Db(1)]),
        ("volume move", MoveVolume, &[Db(0), Db(1)]),
        ("drain --move-volumes", DrainWithVolumes, &[Db(0)]),
    ]
};

/// Random choices that depend only on a seed. *Source:* SplitMix64.
#[derive(Debug)]
pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    pub(crate) fn shuffled<T>(&mut self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut items = Vec::from_iter(items);
        items.sort_by_cached_key(|_| {
            self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb)
        });
        items
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) name: String,
    action: Action,
    target: Target,
    /// The service that the target names, or else the web server.
    service: &'static str,
}

impl Fault {
    /// Returns all faults, in the order of the table.
    pub(crate) fn all(stack: &Stack) -> Vec<Self> {
        let mut faults = Vec::new();
        for (name, action, targets) in FAULTS {
            for &target in targets {
                let (service, role) = match target {
                    Target::Web => (stack.web, None),
                    Target::Db(index) => (stack.databases[index % stack.databases.len()].name(), None),
                    Target::Leader => (stack.web, Some("leader")),
                    Target::Follower => (stack.web, Some("follower")),
                    Target::Worker => (stack.web, Some("worker")),
                    Target::All => (stack.web, Some("all")),
                };
                faults.push(Self { name: format!("{name} ({})", role.unwrap_or(service)), action, target, service });
            }
        }
        faults.dedup_by(|one, other| one.name == other.name);
        faults
    }

    pub(crate) fn is_upgrade(&self) -> bool {
        matches!(self.action, Action::Upgrade)
    }

    pub(crate) fn promise(&self) -> Promise {
        match self.action {
            Action::DaemonAway(..) | Action::RestartInTurn | Action::Demote => Promise::Unnoticed,
            // The release d8809833 answers no names while its daemon is away.
            Action::Upgrade | Action::FlushRules => Promise::TasksStay,
            _ => Promise::DataStays,
        }
    }

    /// Returns the nodes that the fault hits: one, or all in a random order.
    pub(crate) fn victims(&self, cluster: &Cluster, dice: &mut Dice) -> Result<Vec<usize>> {
        let leader = cluster.wait_for_nodes()?;
        let mut nodes = dice.shuffled(0..NODES);
        match self.target {
            Target::All => return Ok(nodes),
            Target::Leader => nodes.retain(|node| *node == leader),
            Target::Follower => nodes.retain(|node| *node < MANAGERS && *node != leader),
            Target::Worker => nodes.retain(|node| *node >= MANAGERS),
            Target::Web | Target::Db(_) => {
                nodes.retain(|node| cluster.census.nodes_of(self.service).contains(node));
                let databases = cluster.settings.stack.databases;
                nodes.sort_by_key(|node| databases.iter().any(|db| cluster.census.nodes_of(db.name()).contains(node)));
            }
        }
        Ok(vec![*nodes.first().ok_or("no node fits the fault")?])
    }

    /// Causes the fault, and undoes it.
    pub(crate) fn inject(&self, cluster: &mut Cluster, victims: &[usize], dice: &mut Dice) -> Result<()> {
        let (node, service) = (victims[0], self.service);
        match self.action {
            Action::Upgrade => upgrade(cluster, victims),
            Action::DaemonAway(signal, seconds) => daemon_away(cluster, node, signal, seconds),
            Action::RestartInTurn => victims.iter().try_for_each(|node| daemon_away(cluster, *node, Term, 0)),
            Action::Demote => demote(cluster, node),
            Action::FlushRules => {
                victims.iter().try_for_each(|node| cluster.machines[*node].namespaces()?.shell("nft flush ruleset"))
            }
            Action::LinkDown => {
                cluster.switch.shell(&format!("ip link set {0} down; sleep 10; ip link set {0} up", hostname(node)))
            }
            Action::Lose(packets) => cluster.switch.shell(&format!(
                "nft 'add table bridge loss; add chain bridge loss loss {{ type filter hook forward priority 0; }}'
                 nft add rule bridge loss loss {packets} {} drop; sleep 15; nft delete table bridge loss",
                hostname(node)
            )),
            Action::Reboot => {
                cluster.machines[node].end_daemon(Term)?;
                power_cut(cluster, victims, 15)
            }
            Action::PowerCut => power_cut(cluster, victims, 9),
            Action::Drain => drain(cluster, node),
            Action::Update(order) => {
                let line = format!("service update --force --update-order {order} {STACK}_{service}");
                cluster.command(node, &line).map(drop)
            }
            Action::MoveVolume => {
                let to = dice.shuffled((0..NODES).filter(|other| *other != node))[0];
                cluster.command(node, &format!("volume move {STACK}_{service} --to {}", hostname(to)))?;
                wait_for_move(cluster, service, |there| there == to)
            }
            Action::DrainWithVolumes => {
                let line = format!("node update --availability drain --move-volumes {}", hostname(node));
                let moved = cluster.command(node, &line).and_then(|_| wait_for_move(cluster, service, |to| to != node));
                set_availability(cluster, node, "active").and(moved)
            }
        }
    }
}

fn daemon_away(cluster: &mut Cluster, node: usize, signal: Signal, seconds: u64) -> Result<()> {
    let machine = &mut cluster.machines[node];
    if signal == Stop { machine.signal_daemon(Stop) } else { machine.end_daemon(signal) }?;
    sleep(Duration::from_secs(seconds));
    if signal == Stop { machine.signal_daemon(Continue) } else { machine.start_daemon() }
}

fn upgrade(cluster: &mut Cluster, nodes: &[usize]) -> Result<()> {
    for &node in nodes {
        cluster.machines[node].binary.clone_from(&cluster.settings.binary);
        daemon_away(cluster, node, Term, 0)?;
        cluster.wait_for_tasks()?;
    }
    Ok(())
}

fn demote(cluster: &Cluster, node: usize) -> Result<()> {
    cluster.command(node, &format!("node demote {}", hostname(node)))?;
    wait_for("the manager to become a worker", || {
        let nodes = cluster.nodes()?;
        if nodes.contains(&format!("{},Ready,Active,\n", hostname(node))) { Ok(()) } else { Err(nodes.into()) }
    })?;
    cluster.command(node, &format!("node promote {}", hostname(node))).map(drop)
}

/// Cuts the power of all these machines. Then boots one after the other, each after a pause.
fn power_cut(cluster: &mut Cluster, nodes: &[usize], pause_seconds: u64) -> Result<()> {
    nodes.iter().try_for_each(|node| cluster.machines[*node].cut_power(cluster.switch))?;
    for &node in nodes {
        sleep(Duration::from_secs(pause_seconds));
        cluster.machines[node].boot(cluster.switch)?;
    }
    Ok(())
}

fn set_availability(cluster: &Cluster, node: usize, availability: &str) -> Result<()> {
    cluster.ask(&format!("node update -d --availability {availability} {}", hostname(node))).map(drop)
}

/// Drains a node for five seconds. A database on it must wait, and the web servers must move.
fn drain(cluster: &Cluster, node: usize) -> Result<()> {
    set_availability(cluster, node, "drain")?;
    let drained = wait_for("the node to be empty, and all web servers to run", || {
        let left = cluster.census.running(|container| container.node == node);
        let web = cluster.census.nodes_of(cluster.settings.stack.web).len();
        if left.is_empty() && web == WEB_REPLICAS { Ok(()) } else { Err(format!("{web} run, and {left:?}").into()) }
    });
    sleep(Duration::from_secs(5));
    set_availability(cluster, node, "active").and(drained)
}

fn wait_for_move(cluster: &Cluster, service: &str, is_right: impl Fn(usize) -> bool) -> Result<()> {
    wait_for("the database to run on its new node", || match cluster.census.nodes_of(service)[..] {
        [node] if is_right(node) => Ok(()),
        ref nodes => Err(format!("it runs on {:?}", Vec::from_iter(nodes.iter().copied().map(hostname))).into()),
    })
}
