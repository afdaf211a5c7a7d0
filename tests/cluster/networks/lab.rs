//! The swarm that all scenarios share, and checks that DNS and traffic reach the right tasks.
//!
//! The service `client` runs on every node. The service `web` has three tasks, but none on m1 and
//! m2. Both services are on a plain and on an encrypted network. Each network has only three spare
//! addresses, so new tasks soon get the addresses of old ones.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use super::probe::{ask, eventually, inside, resolve};
use crate::support::swarm::Swarm;
use crate::support::{Machine, SKEP, TestNetwork};

/// The indexes of all machines. The first three are managers.
pub(super) const ALL: Range<usize> = 0..5;

/// The name of a network, and the second byte of its addresses.
pub(super) type Overlay = (&'static str, u8);
pub(super) const PLAIN: Overlay = ("plain", 1);
pub(super) const ENCRYPTED: Overlay = ("encrypted", 2);

/// Ports of `web`, each as (published, target). The slow port replies with the task name after the
/// client has sent a whole line. For the UDP port, the tests run their own servers.
pub(super) const HTTP_PORT: (u16, u16) = (8080, 80);
pub(super) const SLOW_PORT: (u16, u16) = (8081, 81);
pub(super) const UDP_PORT: (u16, u16) = (8082, 82);

/// The script of the service `web`. The task counts as ready once any port is open, so the script
/// opens [`SLOW_PORT`] only after the HTTP port. The server on the slow port has no graceful
/// shutdown. So its requests survive a task stop only if connection draining works.
const WEB: &str = "(until busybox netstat -tln | busybox grep -q ':80 '; do sleep 0.1; done; \
    exec nc -ll -p 81 -e sh -c 'while read line; do echo $SKEP_TASK; done') & exec /skep hello";

/// Maximum number of connections that a check opens to a virtual address. Every task must receive
/// at least one of them.
const CONNECTIONS_MAX: usize = 100;

/// A running container of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RunningTask {
    pub(super) name: String,
    pub(super) pid: String,
    /// Index of its machine.
    pub(super) node: usize,
}

impl RunningTask {
    /// Runs `work` in the network namespace of the task.
    pub(super) fn inside<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        inside(Path::new(&format!("/proc/{}/ns/net", self.pid)), work).with_context(|| format!("in {}", self.name))
    }

    /// Returns the address that the container really has on a network.
    pub(super) fn address(&self, (name, byte): Overlay) -> Result<Ipv4Addr> {
        self.inside(|| {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect((Ipv4Addr::new(10, byte, 0, 1), 1))?;
            match socket.local_addr()?.ip() {
                IpAddr::V4(address) if address.octets()[..2] == [10, byte] => Ok(address),
                _ => bail!("no address on the network {name}"),
            }
        })
    }
}

/// The running tasks of the two services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LabTasks {
    pub(super) web: Vec<RunningTask>,
    pub(super) clients: Vec<RunningTask>,
}

/// A swarm with five nodes and two services.
pub(super) struct Lab {
    pub(super) swarm: Swarm,
}

impl Lab {
    /// Creates the swarm. No other test runs at the same time, because the scenarios use all CPUs
    /// and are sensitive to delays. For example, a stopping task waits only two seconds for the
    /// other nodes to stop sending connections to it. The nodes start with the binary `old`.
    pub(super) fn new(old: Option<PathBuf>) -> Self {
        let old = old.unwrap_or(SKEP.into());
        let lab = Self { swarm: Swarm::on(TestNetwork::alone(), 3, 2, |machine| machine.binary.clone_from(&old)) };
        lab.swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
        lab.skep("network create --driver overlay --subnet 10.1.0.0/28 plain");
        lab.skep("network create --driver overlay --subnet 10.2.0.0/28 --opt encrypted encrypted");
        let both = "--network plain --network encrypted --restart-delay 100ms";
        lab.create(&format!("--name client --mode global --stop-grace-period 100ms {both}"), "exec sleep 10000");
        let web = format!(
            "--name web --replicas 3 --constraint node.hostname!=m1 --constraint node.hostname!=m2 {both} \
             -p 8080:80 -p 8081:81 -p 8082:82/udp --update-order start-first --stop-grace-period 5m \
             --mount type=bind,src={SKEP},dst=/skep,readonly"
        );
        lab.create(&web, WEB);
        lab.wait_until_current(ALL);
        lab
    }

    /// Returns the manager that gets the commands.
    pub(super) fn manager(&self) -> &Machine {
        &self.swarm.machines[0]
    }

    /// Runs a command that must succeed. Its words are separated by spaces.
    #[track_caller]
    pub(super) fn skep(&self, line: &str) -> String {
        self.manager().skep_during_election(&line.split(' ').collect::<Vec<_>>()).ok()
    }

    /// Creates a service that runs `script`. `options` are separated by spaces.
    #[track_caller]
    pub(super) fn create(&self, options: &str, script: &str) {
        let words = "service create --no-resolve-image --timeout 2m".split(' ').chain(options.split(' '));
        self.manager().skep(&words.chain(["box", "sh", "-c", script]).collect::<Vec<_>>()).ok();
    }

    /// Runs a closure in the network that connects the machines, like an external client.
    pub(super) fn outside<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        inside(&self.swarm.network.namespace(), work)
    }

    /// Returns the addresses of these machines.
    pub(super) fn addresses(&self, nodes: Range<usize>) -> Vec<Ipv4Addr> {
        self.swarm.machines[nodes].iter().map(|machine| machine.address.parse().unwrap()).collect()
    }

    /// Returns all running containers on these machines.
    pub(super) fn containers(&self, nodes: Range<usize>) -> Vec<RunningTask> {
        let on_node = |node: usize| {
            let found = self.swarm.machines[node].container_pids().into_iter();
            found.map(move |(name, pid)| RunningTask { name: name.trim_start_matches('/').to_owned(), pid, node })
        };
        nodes.flat_map(on_node).collect()
    }

    /// Waits until these machines run exactly the desired tasks, and until DNS and load balancing
    /// point to exactly these tasks.
    #[track_caller]
    pub(super) fn wait_until_current(&self, nodes: Range<usize>) -> LabTasks {
        eventually("names and traffic that match the running tasks", || {
            let all = self.containers(nodes.clone());
            let tasks = LabTasks { web: of_service(&all, "web"), clients: of_service(&all, "client") };
            ensure!(tasks.web.len() == 3 && tasks.clients.len() == nodes.len(), "wrong tasks: {all:?}");
            let wanted = self.skep("service ps -q --no-trunc --filter desired-state=running web client");
            ensure!(all.iter().all(|task| wanted.lines().any(|id| task.name.ends_with(id))), "old tasks: {all:?}");
            self.check_traffic(&tasks)?;
            Ok(tasks)
        })
    }

    /// Checks that each client reaches `web` on both networks. Also checks the published port on
    /// each node that runs a client.
    pub(super) fn check_traffic(&self, tasks: &LabTasks) -> Result<()> {
        let nodes = self.addresses(0..tasks.clients.len());
        for (client, next_node) in tasks.clients.iter().zip(nodes.iter().cycle().skip(1)) {
            check_service(client, "web", PLAIN, &tasks.web)?;
            check_service(client, "web", ENCRYPTED, &tasks.web)?;
            client.inside(|| ask((*next_node, HTTP_PORT.0)))?;
        }
        self.check_ingress(&nodes, HTTP_PORT.0, &tasks.web)
    }

    /// Checks that only `tasks` answer on a published port of these nodes.
    pub(super) fn check_ingress(&self, nodes: &[Ipv4Addr], port: u16, tasks: &[RunningTask]) -> Result<()> {
        self.outside(|| {
            for node in nodes.iter().cycle().take(nodes.len() * (tasks.len() + 1)) {
                let name = ask((*node, port))?;
                ensure!(tasks.iter().any(|task| task.name == name), "{name} has answered on {node}");
            }
            Ok(())
        })
    }
}

/// Selects the tasks of a service.
pub(super) fn of_service(all: &[RunningTask], service: &str) -> Vec<RunningTask> {
    all.iter().filter(|task| task.name.split('.').next() == Some(service)).cloned().collect()
}

/// Returns the virtual address of a service, as `client` resolves it.
pub(super) fn virtual_address(client: &RunningTask, service: &str, (network, _): Overlay) -> Result<Ipv4Addr> {
    let addresses = Vec::from_iter(client.inside(|| resolve(&format!("{service}.{network}")))?);
    let [address] = addresses[..] else { bail!("{service} has the addresses {addresses:?} in {}", client.name) };
    Ok(address)
}

/// Checks from `client` that the DNS records and the virtual address of a service point to exactly
/// these tasks.
pub(super) fn check_service(
    client: &RunningTask,
    service: &str,
    network: Overlay,
    tasks: &[RunningTask],
) -> Result<()> {
    let addresses = tasks.iter().map(|task| task.address(network)).collect::<Result<Vec<_>>>()?;
    client.inside(|| {
        let resolved = resolve(&format!("tasks.{service}.{}", network.0))?;
        ensure!(resolved == BTreeSet::from_iter(addresses.clone()), "{service} is {resolved:?}, not {addresses:?}");
        for (task, address) in tasks.iter().zip(&addresses) {
            let name = ask((*address, HTTP_PORT.1))?;
            ensure!(name == task.name, "{name} has answered instead of {}", task.name);
        }
        Ok(())
    })?;
    check_balancer(client, virtual_address(client, service, network)?, tasks)
}

/// Checks that connections from `client` to a virtual address reach all of `tasks` and no others.
pub(super) fn check_balancer(client: &RunningTask, address: Ipv4Addr, tasks: &[RunningTask]) -> Result<()> {
    client.inside(|| {
        let mut seen = BTreeSet::new();
        for count in 1..=CONNECTIONS_MAX {
            let name = ask((address, HTTP_PORT.1))?;
            ensure!(tasks.iter().any(|task| task.name == name), "{name} has answered on {address}");
            seen.insert(name);
            if count > tasks.len() && seen.len() == tasks.len() {
                return Ok(());
            }
        }
        bail!("{address} leads only to {seen:?}")
    })
}
