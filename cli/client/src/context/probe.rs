//! Asks managers whether they work, and picks the best one.

use std::future::ready;
use std::io;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use hyper_util::rt::TokioIo;
use skep_api::channel::DaemonChannel;
use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::local_client::LocalClient;
use skep_proto::pb::rights_client::RightsClient;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tower::service_fn;

use super::managers::{KnownSwarm, ListedManager};
use crate::connect::{connect_main, metadata};
use crate::error::message;
use crate::host::{DaemonHost, SSH_LABEL};
use crate::json::id_text;
use crate::list::collect;
use crate::remote::dial_stdio::DaemonApi;
use crate::remote::ssh::{self, Prompts};

/// Time after which all other managers are tried beside the usual one.
const HEAD_START: Duration = Duration::from_secs(2);

/// Time after which a better manager is no longer awaited, although the leader lists it as up.
const PREFERENCE_TIME: Duration = Duration::from_secs(4);

/// Time for which a manager without a leader waits for an election, or for a better manager.
const LEADER_TIME_MAX: Duration = Duration::from_secs(4);

/// Pause before a manager without a leader is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A daemon counts as failed if it has not answered within this time.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(15);

/// In a larger swarm, a command reads the nodes only if the managers have changed.
const LISTED_NODES_MAX: u32 = 100;

/// What a daemon can do for a context.
#[derive(Debug)]
pub(super) enum Standing {
    /// It reaches the leader of the swarm `id`. The managers are missing if they have not changed.
    Works { id: String, managers: Option<Vec<ListedManager>> },
    /// It is a manager of the swarm, but is locked or has no leader. Its own errors explain that best.
    Stalled(&'static str),
    /// It refuses the token. If no other works, the error of the command explains that best.
    Refuses,
    /// It is of no use, for this reason.
    Unfit(String),
}

/// A daemon that has accepted a connection.
pub(super) struct ProbedDaemon {
    pub host: DaemonHost,
    pub standing: Standing,
    /// A connection that has carried no request.
    pub fresh: UnixStream,
    channel: DaemonChannel,
}

/// Opens a connection to one machine.
pub(super) async fn open(host: &DaemonHost, api: DaemonApi, prompts: Prompts) -> anyhow::Result<UnixStream> {
    match host {
        DaemonHost::Ssh(host) => ssh::connect(host, api, prompts).await,
        _ => connect_main(host).await,
    }
}

/// Connects to a daemon, and asks it. `is_usual` says that the context has no better candidate.
pub(super) async fn probe(
    host: &DaemonHost,
    known: &KnownSwarm,
    prompts: Prompts,
    is_usual: bool,
) -> anyhow::Result<ProbedDaemon> {
    let mut stream = Some(TokioIo::new(open(host, DaemonApi::Grpc, prompts).await?));
    let connector = service_fn(move |_| ready(stream.take().ok_or(io::Error::from(io::ErrorKind::NotConnected))));
    let channel = metadata().on(Endpoint::from_static("http://skep").connect_with_connector_lazy(connector));
    let (standing, fresh) = tokio::join!(ask(channel.clone(), known, is_usual), open(host, DaemonApi::Grpc, prompts));
    Ok(ProbedDaemon { host: host.clone(), standing, fresh: fresh?, channel })
}

/// Asks a daemon for its swarm and the managers. It makes only calls that read.
pub(super) async fn ask(channel: DaemonChannel, known: &KnownSwarm, is_usual: bool) -> Standing {
    match timeout(ANSWER_TIME_MAX, read_standing(channel, known, is_usual)).await {
        Ok(Ok(standing)) => standing,
        Ok(Err(status)) if status.code() == Code::Unavailable && std::error::Error::source(&status).is_none() => {
            Standing::Stalled("it reaches no leader")
        }
        Ok(Err(status)) if status.code() == Code::Unauthenticated => Standing::Refuses,
        Ok(Err(status)) => Standing::Unfit(message(&status.into())),
        Err(_) => Standing::Unfit("its daemon does not answer".to_owned()),
    }
}

async fn read_standing(channel: DaemonChannel, known: &KnownSwarm, is_usual: bool) -> Result<Standing, Status> {
    let info = LocalClient::new(channel.clone()).info(pb::InfoRequest {}).await?.into_inner();
    let id = id_text(&info.cluster_id);
    let unfit = |why: &str| Ok(Standing::Unfit(why.to_owned()));
    match info.swarm() {
        pb::SwarmState::Inactive | pb::SwarmState::Pending => return unfit("it is in no swarm"),
        pb::SwarmState::Error => return unfit(&info.error),
        _ if !known.id.is_empty() && id != known.id => return unfit("it belongs to another swarm"),
        pb::SwarmState::Locked => return Ok(Standing::Stalled("it is locked")),
        pb::SwarmState::Active if !info.manager => return unfit("it is a worker"),
        pb::SwarmState::Active if !info.copy_notice.is_empty() => return unfit(&info.copy_notice),
        pb::SwarmState::Active => {}
    }
    if is_usual && info.nodes > LISTED_NODES_MAX && known.has_peers(&info.managers) {
        RightsClient::new(channel).get_caller(pb::GetCallerRequest {}).await?;
        return Ok(Standing::Works { id, managers: None });
    }
    let nodes =
        collect(ControlClient::new(channel).list_nodes(pb::ListNodesRequest::default()).await?.into_inner()).await?;
    let managers: Vec<ListedManager> = nodes.into_iter().filter_map(|entry| listed(entry, &info.node_id)).collect();
    if !managers.iter().any(|manager| manager.has_answered) {
        return Ok(Standing::Stalled("it is changing its role"));
    }
    Ok(Standing::Works { id, managers: Some(managers) })
}

fn listed(entry: pb::NodeEntry, answering: &[u8]) -> Option<ListedManager> {
    let node = entry.node?;
    let mut spec = node.spec.filter(|spec| spec.role() == pb::NodeRole::Manager)?;
    let (label, has_answered) = (spec.labels.remove(SSH_LABEL), node.meta?.id == answering);
    Some(ListedManager { peer: node.manager?.address, label, is_up: entry.reachable || entry.leader, has_answered })
}

/// The probes of several candidates, the best one first.
pub(super) struct ManagerRace<'a> {
    hosts: &'a [DaemonHost],
    known: &'a KnownSwarm,
    /// The position of the manager that has served the last command. Only its login may prompt.
    usual: usize,
    /// The last result of each candidate.
    results: Vec<Option<anyhow::Result<ProbedDaemon>>>,
}

impl<'a> ManagerRace<'a> {
    pub(super) fn new(hosts: &'a [DaemonHost], known: &'a KnownSwarm) -> Self {
        let usual = hosts.iter().take(2).position(|host| host.to_string() == known.last_used).unwrap_or(0);
        Self { hosts, known, usual, results: hosts.iter().map(|_| None).collect() }
    }

    /// Returns the best manager that works, or else one that is stalled or refuses the token. Also returns the faults of the others.
    pub(super) async fn run(mut self) -> (Option<ProbedDaemon>, Vec<anyhow::Error>) {
        let mut winner = self.race().await;
        if winner.is_none() {
            winner = self.retry_with_prompts().await;
        }
        let stalled = (0..self.hosts.len()).find(|&rank| matches!(self.standing(rank), Some(Standing::Stalled(_))));
        let refusing = (0..self.hosts.len()).find(|&rank| matches!(self.standing(rank), Some(Standing::Refuses)));
        let (chosen, mut found, mut faults) = (winner.or(stalled).or(refusing), None, Vec::new());
        for (rank, (host, result)) in self.hosts.iter().zip(self.results).enumerate() {
            let fault = |why: &str| anyhow!("use the manager at {host}: {why}");
            match result {
                Some(Ok(daemon)) if chosen == Some(rank) => found = Some(daemon),
                Some(Ok(daemon)) => match &daemon.standing {
                    Standing::Works { .. } | Standing::Refuses => {}
                    Standing::Stalled(why) => faults.push(fault(why)),
                    Standing::Unfit(why) => faults.push(fault(why)),
                },
                Some(Err(error)) => faults.push(error),
                None => faults.push(fault("it does not answer")),
            }
        }
        (found, faults)
    }

    async fn race(&mut self) -> Option<usize> {
        let (start, known, hosts) = (Instant::now(), self.known, self.hosts);
        let mut running: FuturesUnordered<BoxFuture<'a, (usize, RaceStep)>> = FuturesUnordered::new();
        let (mut begun, mut give_up_at) = (0, None);
        loop {
            let now = Instant::now();
            if let Some(winner) = self.winner(now < start + PREFERENCE_TIME) {
                return Some(winner);
            }
            let has_usual_failed = self.results[..=self.usual].iter().all(Option::is_some);
            let needs_others = self.winner(false).is_none() && (has_usual_failed || now >= start + HEAD_START);
            let wanted = if needs_others { hosts.len() } else { self.usual + 1 };
            while begun < wanted {
                let (rank, prompts) = (begun, if begun == self.usual { Prompts::Allowed } else { Prompts::Refused });
                let probed = probe(&hosts[rank], known, prompts, rank == 0);
                running.push(probed.map(move |result| (rank, RaceStep::Probed(Box::new(result)))).boxed());
                begun += 1;
            }
            if running.is_empty() || give_up_at.is_some_and(|end| now >= end) {
                return self.winner(false);
            }
            let times = [start + HEAD_START, start + PREFERENCE_TIME].into_iter().chain(give_up_at);
            let wake_at = times.filter(|time| *time > now).min().unwrap_or(now + ANSWER_TIME_MAX);
            let (rank, step) = tokio::select! {
                Some(done) = running.next() => done,
                () = sleep_until(wake_at) => continue,
            };
            match (step, &mut self.results[rank]) {
                (RaceStep::Probed(result), slot) => *slot = Some(*result),
                (RaceStep::Asked(standing), Some(Ok(daemon))) => daemon.standing = standing,
                (RaceStep::Asked(_), _) => {}
            }
            if let Some(Ok(ProbedDaemon { standing: Standing::Stalled(_), channel, .. })) = &self.results[rank] {
                give_up_at.get_or_insert(Instant::now() + LEADER_TIME_MAX);
                let channel = channel.clone();
                let again = async move {
                    sleep(RETRY_DELAY).await;
                    (rank, RaceStep::Asked(ask(channel, known, false).await))
                };
                running.push(again.boxed());
            }
        }
    }

    fn standing(&self, rank: usize) -> Option<&Standing> {
        Some(&self.results[rank].as_ref()?.as_ref().ok()?.standing)
    }

    /// Returns the best manager that works. With `is_patient`, no better one that is up may still be awaited.
    fn winner(&self, is_patient: bool) -> Option<usize> {
        let (rank, listed) = (0..self.hosts.len()).find_map(|rank| match self.standing(rank)? {
            Standing::Works { managers, .. } => Some((rank, managers.as_deref().unwrap_or_default())),
            _ => None,
        })?;
        let is_awaited =
            |better: usize| self.results[better].is_none() && !self.known.is_down(&self.hosts[better], listed);
        (!is_patient || !(0..rank).any(is_awaited)).then_some(rank)
    }

    /// Logs in to one machine after the other, if they need a password or have unknown host keys.
    async fn retry_with_prompts(&mut self) -> Option<usize> {
        std::fs::File::open("/dev/tty").ok()?;
        for rank in 0..self.hosts.len() {
            if rank != self.usual
                && matches!(&self.results[rank], Some(Err(error)) if ssh::needs_prompt(&message(error)))
            {
                self.results[rank] = Some(probe(&self.hosts[rank], self.known, Prompts::Allowed, false).await);
            }
            if let Some(winner) = self.winner(false) {
                return Some(winner);
            }
        }
        None
    }
}

/// The end of one attempt of a race.
enum RaceStep {
    Probed(Box<anyhow::Result<ProbedDaemon>>),
    Asked(Standing),
}
