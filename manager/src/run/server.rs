//! The network side of a manager: the TCP port, the gRPC services on this port, and the leader's
//! loops.

use std::net::SocketAddr;
use std::sync::Arc;

use skep_proto::pb::audit_intake_server::AuditIntakeServer;
use skep_proto::pb::authority_server::AuthorityServer;
use skep_proto::pb::backup_agent_server::BackupAgentServer;
use skep_proto::pb::backup_holders_server::BackupHoldersServer;
use skep_proto::pb::backups_server::BackupsServer;
use skep_proto::pb::ca_server::CaServer;
use skep_proto::pb::certificates_server::CertificatesServer;
use skep_proto::pb::cluster_images_server::ClusterImagesServer;
use skep_proto::pb::control_server::ControlServer;
use skep_proto::pb::dispatcher_server::DispatcherServer;
use skep_proto::pb::edge_agent_server::EdgeAgentServer;
use skep_proto::pb::followers_server::FollowersServer;
use skep_proto::pb::history_server::HistoryServer;
use skep_proto::pb::image_agent_server::ImageAgentServer;
use skep_proto::pb::keeper_server::KeeperServer;
use skep_proto::pb::membership_server::MembershipServer;
use skep_proto::pb::node_links_server::NodeLinksServer;
use skep_proto::pb::rights_server::RightsServer;
use skep_proto::pb::routes_server::RoutesServer;
use skep_proto::pb::secret_import_server::SecretImportServer;
use skep_proto::pb::task_access_server::TaskAccessServer;
use skep_proto::pb::tunnels_server::TunnelsServer;
use skep_proto::pb::volume_agent_server::VolumeAgentServer;
use skep_proto::pb::volumes_server::VolumesServer;
use skep_proto::sys::essential;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::services::{LocalApi, ServiceSet, Services};
use crate::api::{ControlService, PeerStatus};
use crate::leader::{self, lead};
use skep_manager_platform::guard::Guard;
use skep_manager_platform::history::HistoryService;
use skep_manager_platform::volumes::{VolumeAgentService, VolumeService};
use skep_manager_state::group::{Leadership, Reachability};
use skep_manager_state::limits::TUNNEL_MESSAGE_BYTES_MAX;
use skep_manager_state::net::{Dialer, Listener, NetError, NodeLinks, TlsSlot, client_config, server_config};
use skep_manager_state::raft::RaftService;
use skep_manager_state::store::Store;
use skep_manager_state::sys::Consensus;
use skep_manager_swarm::access::{AccessService, TaskAccessService};
use skep_manager_swarm::ca::{AuthorityService, CaService, NodeIdentity};
use skep_manager_swarm::dispatcher::Dispatcher;
use skep_manager_swarm::forward::{Forward, ForwardContext};
use skep_manager_swarm::membership::MembershipService;

/// The dependencies of a manager's gRPC services.
#[derive(Debug)]
pub struct ServerContext {
    /// The store.
    pub store: Store,
    /// The Raft group of managers.
    pub consensus: Arc<dyn Consensus>,
    /// The gRPC service that receives calls from other Raft members.
    pub raft: Option<RaftService>,
    /// Whether this manager is the leader.
    pub leadership: watch::Receiver<Leadership>,
    /// Raft id of the leader, while one is known.
    pub leader: watch::Receiver<Option<u64>>,
    /// The managers that this manager can reach through Raft.
    pub reachable: Reachability,
    /// Connects to other managers.
    pub dialer: Dialer,
}

/// The gRPC services and the loops of a running manager.
#[derive(Debug)]
pub struct ManagerServer {
    calls: Forward<Services>,
    address: SocketAddr,
    tls: TlsSlot,
    dialer: Dialer,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl ManagerServer {
    /// Opens the port and starts the services.
    ///
    /// # Errors
    /// If the port is in use or the identity cannot be used.
    pub async fn open(context: ServerContext, listen: SocketAddr, identity: &NodeIdentity) -> Result<Self, NetError> {
        let ServerContext { store, consensus, raft, leadership, leader, reachable, dialer } = context;
        let NodeIdentity { node, certificate, key, root, .. } = identity;
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        let links = NodeLinks::new(store.clone());
        let dispatcher = Dispatcher::new(
            store.clone(),
            skep_manager_platform::answers::stored_rules(),
            consensus.own_id(),
            leader.clone(),
        );
        let peer_status = PeerStatus { leader: leader.clone(), reachable: reachable.clone(), group: consensus.group() };
        let images = skep_manager_platform::images::ImageService::new(store.view(), links.clone(), stop.clone());
        let history = HistoryService::new(store.view(), links.clone(), stop.clone());
        let guard = Guard::new(store.view(), *node);
        let routes = skep_manager_platform::routes::RouteService::new(store.view());
        let backups =
            skep_manager_platform::backups::BackupService::new(store.view(), stop.clone()).with_links(links.clone());
        let waker = Arc::new(skep_manager_platform::sleep::StackWaker(store.view()));
        let access = AccessService::new(store.view(), links.clone(), *node, waker, stop.clone());
        let task_access = TaskAccessService::new(store.clone(), access.clone());
        let membership = MembershipService::new(store.clone(), Arc::clone(&consensus), dialer.clone(), *node);
        // A service that answers users gets `store.view()`, so it can propose only with a reviewer.
        let mut set = ServiceSet::new(guard.clone());
        set.add(VolumesServer::new(VolumeService::new(store.view(), links.clone())));
        set.add(VolumeAgentServer::new(VolumeAgentService::new(store.clone())));
        set.add(TaskAccessServer::new(task_access).max_decoding_message_size(TUNNEL_MESSAGE_BYTES_MAX));
        set.add(SecretImportServer::new(access.clone()));
        set.add(TunnelsServer::new(access.clone()).max_decoding_message_size(TUNNEL_MESSAGE_BYTES_MAX));
        set.add(AuthorityServer::new(AuthorityService::new(store.view())));
        set.add(BackupsServer::new(backups));
        set.add(BackupHoldersServer::new(skep_manager_platform::backups::HolderService(store.clone(), links.clone())));
        set.add(BackupAgentServer::new(skep_manager_platform::backups::BackupAgentService::new(store.clone())));
        set.add(RoutesServer::new(routes.clone()));
        set.add(EdgeAgentServer::new(routes));
        set.add(RightsServer::new(guard.clone()));
        set.add(AuditIntakeServer::new(guard.clone()));
        set.add(CaServer::new(CaService::new(store.clone())));
        set.add(CertificatesServer::new(skep_manager_platform::certificates::CertificateService(store.view())));
        set.add(ControlServer::new(ControlService::new(store.view(), history.clone(), *node, peer_status)));
        set.add(DispatcherServer::new(dispatcher.clone()));
        set.add(FollowersServer::new(skep_manager_platform::follow::FollowService::new(store.view(), *node)));
        set.add(HistoryServer::new(history));
        set.add(ClusterImagesServer::new(images.clone()));
        set.add(ImageAgentServer::new(images.clone()));
        set.add(KeeperServer::new(dispatcher.clone()));
        set.add(NodeLinksServer::new(links.clone()).max_decoding_message_size(TUNNEL_MESSAGE_BYTES_MAX));
        set.add(MembershipServer::new(membership));
        // In some tests, the manager has no Raft peers.
        raft.into_iter().for_each(|raft| set.add(raft.server()));
        let own_id = consensus.own_id();
        let context = ForwardContext { store: store.clone(), own: own_id, leader, reachable, dialer: dialer.clone() };
        let calls = Forward::new(Services(Arc::new(set)), context, tasks.clone(), stop.clone());
        let leader_context = leader::LeaderContext {
            store: store.clone(),
            dispatcher,
            consensus,
            dialer: dialer.clone(),
            links: links.clone(),
        };
        let tls = TlsSlot::new(server_config(certificate, key, root)?);
        let listener = Listener::bind(listen, tls.clone(), calls.clone()).await?;
        let address = listener.address();
        tasks.spawn(essential("the links of the nodes", links.run(stop.clone())));
        tasks.spawn(essential("the notices of new secrets", access.announce_files()));
        tasks.spawn(essential("the repair of images", images.run(store.clone(), leadership.clone())));
        tasks.spawn(essential("the listener of the manager's port", listener.run(stop.clone())));
        tasks.spawn(essential("the supervisor of the leader's loops", lead(leader_context, leadership, stop.clone())));
        tasks.spawn(essential("the writer of the audit log", guard.run(store, stop.clone())));
        Ok(Self { calls, address, tls, dialer, stop, tasks })
    }

    /// Returns the cluster's API for the daemon's local socket, which only administrators of this
    /// machine can use.
    #[must_use]
    pub fn control(&self) -> LocalApi {
        self.calls.local()
    }

    /// Returns the address on which the manager listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Uses a renewed certificate for all new connections, in both directions.
    ///
    /// # Errors
    /// If the certificate cannot be used. The old certificate then stays in use.
    pub fn use_identity(&self, identity: &NodeIdentity) -> Result<(), NetError> {
        let NodeIdentity { certificate, key, root, .. } = identity;
        let (server, client) = (server_config(certificate, key, root)?, client_config(certificate, key, root)?);
        self.tls.swap(server);
        self.dialer.swap(client);
        self.calls.reconnect();
        Ok(())
    }

    /// Stops all sessions, calls and loops, and waits until they have ended.
    pub async fn close(self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
