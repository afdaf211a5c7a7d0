//! All groups, tasks and other edges. They keep their connections when the configuration changes.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rustls::ServerConfig;

use super::group::{GroupTarget, TargetPlace, TaskGroup};
use super::hop::TaskReservations;
use super::link::UpstreamLink;
use super::task::ServedTask;
use super::versions::RouteVersions;
use crate::clock::uptime;
use crate::tls::PeerKeys;
use crate::{EdgeConfig, EdgeError, EdgeOptions, OpenRequests, PeerTls, UpstreamTask};

#[derive(Default)]
pub(crate) struct UpstreamDirectory {
    groups: RwLock<HashMap<String, Arc<TaskGroup>>>,
    /// The routes with two versions, by the keys of their upstreams.
    versions: Mutex<HashMap<String, Arc<RouteVersions>>>,
    /// Includes removed tasks while they have requests. The flag says whether a task is called with TLS.
    tasks: Mutex<HashMap<(UpstreamTask, bool), Arc<ServedTask>>>,
    peers: Mutex<KnownPeers>,
    pub(super) reservations: Mutex<TaskReservations>,
}

#[derive(Default)]
struct KnownPeers {
    source: Option<PeerTls>,
    keys: Option<PeerKeys>,
    links: HashMap<SocketAddr, Arc<UpstreamLink>>,
    /// The peers of the configuration, in the order in which they are asked.
    rotation: VecDeque<Arc<UpstreamLink>>,
}

impl KnownPeers {
    fn configure(&mut self, config: &EdgeConfig) -> Result<(), EdgeError> {
        if self.source != config.peer_tls {
            let keys = config.peer_tls.as_ref().map(PeerKeys::new).transpose()?;
            *self = Self { source: config.peer_tls.clone(), keys, ..Self::default() };
        }
        self.rotation = config.peers.iter().filter_map(|address| self.link(*address)).collect();
        Ok(())
    }

    fn link(&mut self, address: SocketAddr) -> Option<Arc<UpstreamLink>> {
        let tls = &self.keys.as_ref()?.client;
        let new = || Arc::new(UpstreamLink::new(address, true, Some(Arc::clone(tls))));
        Some(Arc::clone(self.links.entry(address).or_insert_with(new)))
    }
}

impl UpstreamDirectory {
    /// Replaces all groups, and leaves out the `stopped` tasks.
    pub(crate) fn configure(
        &self,
        config: &EdgeConfig,
        options: &EdgeOptions,
        stopped: &[String],
        problems: &mut Vec<EdgeError>,
    ) {
        problems.extend(self.peers.lock().configure(config).err());
        let mut groups = HashMap::with_capacity(config.upstreams.len());
        for (key, upstream) in &config.upstreams {
            let tasks = upstream.tasks.iter().filter(|task| !stopped.contains(&task.id));
            let nodes = upstream.nodes.iter().filter(|(_, tasks)| *tasks > 0);
            let nodes = nodes.filter_map(|(address, tasks)| Some((self.node(*address)?, *tasks)));
            let has_tls = |task: &UpstreamTask| options.https.get(key).is_some_and(|ids| ids.contains(&task.id));
            let group = self.group(key);
            group
                .configure(tasks.map(|task| (self.task(task, has_tls(task)), 1)).chain(nodes).collect(), upstream.hold);
            groups.insert(key.clone(), group);
        }
        *self.groups.write() = groups;
        let mut versions = self.versions.lock();
        let previous = std::mem::take(&mut *versions);
        for (key, route) in &options.routes {
            let pair = RouteVersions::new(route, self, previous.get(key).map(Arc::as_ref));
            versions.extend(pair.map(|pair| (key.clone(), Arc::new(pair))));
        }
    }

    /// Returns the versions of the route with this upstream, if it has two.
    pub(crate) fn versions(&self, key: &str) -> Option<Arc<RouteVersions>> {
        self.versions.lock().get(key).cloned()
    }

    /// Returns the time since the last request of each group that has had one.
    pub(crate) fn idle_times(&self) -> BTreeMap<String, Duration> {
        self.groups.read().iter().filter_map(|(key, group)| Some((key.clone(), group.visits.idle_time()?))).collect()
    }

    /// Returns the group with a key, or an empty one.
    pub(crate) fn group(&self, key: &str) -> Arc<TaskGroup> {
        self.groups.read().get(key).cloned().unwrap_or_else(|| Arc::new(TaskGroup::new(key)))
    }

    fn task(&self, task: &UpstreamTask, is_https: bool) -> Arc<GroupTarget> {
        let mut tasks = self.tasks.lock();
        let task = tasks.entry((task.clone(), is_https)).or_insert_with(|| Arc::new(ServedTask::new(task, is_https)));
        GroupTarget::new(TargetPlace::Task(Arc::clone(task)))
    }

    pub(super) fn node(&self, address: SocketAddr) -> Option<Arc<GroupTarget>> {
        self.peers.lock().link(address).map(TargetPlace::Node).map(GroupTarget::new)
    }

    /// Returns the next edge that can be asked for a task.
    pub(super) fn next_peer(&self, tried: &[SocketAddr]) -> Option<Arc<GroupTarget>> {
        let now = uptime();
        let rotation = &mut self.peers.lock().rotation;
        let next = rotation.iter().position(|it| !tried.contains(&it.address) && !it.health.lock().is_avoided(now))?;
        rotation.rotate_left(next + 1);
        rotation.back().cloned().map(TargetPlace::Node).map(GroupTarget::new)
    }

    pub(crate) fn peer_server_config(&self) -> Option<Arc<ServerConfig>> {
        self.peers.lock().keys.as_ref().map(|keys| Arc::clone(&keys.server))
    }

    /// Gives a task no further requests. Returns the number of its open ones.
    pub(crate) fn stop_task(&self, id: &str) -> usize {
        self.tasks.lock().values().filter(|task| &*task.id == id).map(|task| task.stop()).sum()
    }

    /// Forgets a stopped task, so that the next one with its id gets requests.
    pub(crate) fn forget_task(&self, id: &str) {
        self.tasks.lock().retain(|_, task| &*task.id != id);
    }

    pub(crate) fn open_requests(&self, id: &str) -> OpenRequests {
        self.tasks.lock().values().filter(|task| &*task.id == id).map(|task| task.open_requests()).sum()
    }

    /// Closes idle connections, and forgets unused tasks, edges and reservations.
    pub(crate) fn sweep(&self) {
        let now = uptime();
        self.reservations.lock().expire(now);
        self.peers.lock().links.retain(|_, link| {
            link.close_spare();
            Arc::strong_count(link) > 1
        });
        let mut tasks = self.tasks.lock();
        tasks.retain(|_, task| Arc::strong_count(task) > 1);
        tasks.values().for_each(|task| task.link.close_expired(now));
    }
}
