//! Decides which calls need the leader. For such a call, also decides whether this manager answers,
//! forwards or refuses it.

use skep_proto::model::{NodeId, NodeRole};
use skep_proto::pb::{
    audit_intake_server, authority_server, backups_server, ca_server, certificates_server, cluster_images_server,
    control_server, followers_server, history_server, membership_server, rights_server, routes_server, tunnels_server,
    volumes_server,
};

use skep_manager_state::caller::{Caller, CallerError, CertifiedNode};
use skep_manager_state::store::State;

/// Calls that any manager answers itself, although the other calls of the same gRPC service go to
/// the leader. `GetRoot` needs no leader, because every manager has the root certificate. `Probe`
/// must not be forwarded, because its purpose is to check the manager that receives it.
/// The login page of the dashboard must not wait for a leader.
const ANSWERED_BY_ALL: [(&str, &str); 3] = [
    (ca_server::SERVICE_NAME, "GetRoot"),
    (membership_server::SERVICE_NAME, "Probe"),
    (rights_server::SERVICE_NAME, "ListLoginPages"),
];

/// The services of users. Only managers may call them, and the leader first confirms its leadership.
const FOR_USERS: [&str; 10] = [
    backups_server::SERVICE_NAME,
    certificates_server::SERVICE_NAME,
    cluster_images_server::SERVICE_NAME,
    control_server::SERVICE_NAME,
    followers_server::SERVICE_NAME,
    history_server::SERVICE_NAME,
    rights_server::SERVICE_NAME,
    routes_server::SERVICE_NAME,
    tunnels_server::SERVICE_NAME,
    volumes_server::SERVICE_NAME,
];

/// The leader, with its address from the cluster state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderTarget {
    /// Raft id of the leader.
    pub raft_id: u64,
    /// Node id of the leader.
    pub node: NodeId,
    /// Address of the leader, as HOST:PORT.
    pub address: String,
    /// Hostname and address of the leader, for error messages.
    pub name: String,
}

/// The decision about a call that only the leader can answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallRoute {
    /// This manager is the leader and answers the call.
    Serve,
    /// Forward the call to the leader.
    Forward(LeaderTarget),
    /// Refuse a forwarded call, because this manager is not the leader. The value is the Raft id of
    /// the leader.
    Decline(u64),
}

/// Returns whether only the leader can answer the call. This is true for all calls from users, and
/// for calls to join or leave the cluster.
#[must_use]
pub fn needs_leader(path: &str) -> bool {
    let (service, method) = parts(path);
    let others = [audit_intake_server::SERVICE_NAME, authority_server::SERVICE_NAME];
    (FOR_USERS.contains(&service) || others.contains(&service) || is_small(path))
        && !ANSWERED_BY_ALL.contains(&(service, method))
}

/// Returns whether the call is read-only, based on its method name. A read-only call is always safe
/// to retry.
#[must_use]
pub fn is_read_only(path: &str) -> bool {
    let (_, method) = parts(path);
    ["Get", "List", "Watch"].iter().any(|word| method.starts_with(word)) || method.ends_with("Logs")
}

/// Returns whether a manager may answer the call from its own, possibly stale state while there is
/// no leader. Only the call that reads the unlock key is allowed. If locked managers cause a loss
/// of quorum, users need this key to unlock them. The caller can detect a stale key by the key's
/// id.
#[must_use]
pub fn allows_stale_read(path: &str) -> bool {
    parts(path) == (control_server::SERVICE_NAME, "GetUnlockKey")
}

/// Returns whether this manager must confirm that it is still the leader before it answers the
/// call. The confirmation ensures that a read sees all acknowledged changes, and that a write is
/// checked against the caller's current rights.
#[must_use]
pub(crate) fn needs_linearizable_read(path: &str) -> bool {
    FOR_USERS.contains(&parts(path).0) || is_read_only(path)
}

/// Returns whether the call's request is always a single small message. This is true for all
/// certificate and membership calls.
#[must_use]
pub fn is_small(path: &str) -> bool {
    [ca_server::SERVICE_NAME, membership_server::SERVICE_NAME].contains(&parts(path).0)
}

/// Refuses a call if the caller's certificate does not permit the call. This check is cheap,
/// because it needs neither the leader nor the request body. Each service later also checks the
/// caller against the cluster state.
///
/// # Errors
/// If the call needs a valid certificate and the caller has none, or if a worker makes a call that
/// only managers may make.
pub fn check_caller(caller: Caller, path: &str) -> Result<(), CallerError> {
    let (service, method) = parts(path);
    let is_open = service == ca_server::SERVICE_NAME && ["GetRoot", "Join", "Withdraw"].contains(&method);
    let renews = (service, method) == (ca_server::SERVICE_NAME, "Renew");
    let is_managers = FOR_USERS.contains(&service) || service == authority_server::SERVICE_NAME;
    match caller {
        Caller::Anonymous if !is_open => Err(CallerError::Anonymous),
        Caller::Expired(CertifiedNode { node, .. }) if !is_open && !renews => Err(CallerError::Expired { node }),
        Caller::Node(CertifiedNode { node, role: NodeRole::Worker, .. }) if is_managers => {
            Err(CallerError::NotAManager { node })
        }
        _ => Ok(()),
    }
}

fn parts(path: &str) -> (&str, &str) {
    path.trim_start_matches('/').split_once('/').unwrap_or_default()
}

/// Decides whether this manager answers a call, forwards it or refuses it. `own` is this manager's
/// Raft id, and `is_forwarded` says whether another manager forwarded the call. Returns `None` if
/// the leader or its address is unknown. The call must then wait.
#[must_use]
pub fn route(own: u64, leader: Option<u64>, is_forwarded: bool, state: &State) -> Option<CallRoute> {
    match leader? {
        leader if leader == own => Some(CallRoute::Serve),
        leader if is_forwarded => Some(CallRoute::Decline(leader)),
        leader => target(state, leader).map(CallRoute::Forward),
    }
}

/// Returns the leader's address, or `None` if the state does not contain it yet.
fn target(state: &State, leader: u64) -> Option<LeaderTarget> {
    let node = state.manager(leader)?;
    let address = node.manager.as_ref()?.address.clone();
    let name = format!("{} at {address}", node.description.hostname);
    Some(LeaderTarget { raft_id: leader, node: node.id, address, name })
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{ClusterId, KeyFingerprint};

    use super::*;
    use crate::fixture::manager_state;

    #[test]
    fn only_the_leader_answers_calls_about_the_cluster() {
        for path in [
            "/skep.v1.Control/CreateService",
            "/skep.v1.Control/ServiceLogs",
            "/skep.v1.Ca/Join",
            "/skep.v1.Membership/Join",
        ] {
            assert!(needs_leader(path), "{path}");
        }
        for path in [
            "/skep.v1.Ca/GetRoot",
            "/skep.v1.Dispatcher/Session",
            "/skep.v1.Raft/SendMessages",
            "/skep.v1.Membership/Probe",
            "/x",
            "",
            "//",
        ] {
            assert!(!needs_leader(path), "{path}");
        }
    }

    #[test]
    fn caller_without_the_needed_certificate_is_refused() {
        let identity = |role| CertifiedNode {
            node: NodeId::new(7),
            role,
            cluster: ClusterId::new(9),
            key: KeyFingerprint::of_spki(b"key"),
        };
        let (worker, manager) = (Caller::Node(identity(NodeRole::Worker)), Caller::Node(identity(NodeRole::Manager)));
        let lapsed = Caller::Expired(identity(NodeRole::Manager));
        let cases = [
            ("/skep.v1.Ca/GetRoot", [true, true, true, true]),
            ("/skep.v1.Ca/Join", [true, true, true, true]),
            ("/skep.v1.Ca/Withdraw", [true, true, true, true]),
            ("/skep.v1.Ca/Renew", [false, true, true, true]),
            ("/skep.v1.Dispatcher/Session", [false, false, true, true]),
            ("/skep.v1.Membership/Probe", [false, false, true, true]),
            ("/skep.v1.Control/ListTasks", [false, false, false, true]),
            ("/skep.v1.Authority/RotateRoot", [false, false, false, true]),
            ("/skep.v1.Authority/Join", [false, false, false, true]),
            ("//skep.v1.Ca/GetRoot/x", [false, false, true, true]),
            ("", [false, false, true, true]),
        ];
        for (path, allowed) in cases {
            let found = [Caller::Anonymous, lapsed, worker, manager].map(|caller| check_caller(caller, path).is_ok());
            assert_eq!(found, allowed, "{path}");
            assert!(check_caller(Caller::Local, path).is_ok());
        }
    }

    #[test]
    fn read_only_calls_are_recognized_by_method_name() {
        for path in ["/skep.v1.Control/GetNode", "/skep.v1.Control/ListTasks", "/skep.v1.Control/ServiceLogs"] {
            assert!(is_read_only(path), "{path}");
        }
        for path in ["/skep.v1.Control/CreateService", "/skep.v1.Ca/Renew", "/skep.v1.Control/RemoveNode", ""] {
            assert!(!is_read_only(path), "{path}");
        }
    }

    #[test]
    fn leader_confirms_leadership_before_answering_users() {
        for path in ["/skep.v1.Control/GetNode", "/skep.v1.Control/UpdateNode", "/skep.v1.Authority/GetRoot"] {
            assert!(needs_linearizable_read(path), "{path}");
        }
        for path in ["/skep.v1.Ca/Renew", "/skep.v1.Membership/Leave", ""] {
            assert!(!needs_linearizable_read(path), "{path}");
        }
    }

    #[test]
    fn only_the_unlock_key_can_be_read_without_a_leader() {
        assert!(allows_stale_read("/skep.v1.Control/GetUnlockKey"));
        for path in ["/skep.v1.Control/RotateUnlockKey", "/skep.v1.Control/GetCluster", "/skep.v1.Ca/GetUnlockKey"] {
            assert!(!allows_stale_read(path), "{path}");
        }
    }

    #[test]
    fn forwarded_call_is_not_forwarded_again() {
        let state = manager_state(&[(1, "10.0.0.1:2377"), (2, "10.0.0.2:2377")]);
        assert_eq!(route(1, Some(1), false, &state), Some(CallRoute::Serve));
        assert_eq!(route(1, Some(1), true, &state), Some(CallRoute::Serve));
        assert_eq!(route(1, Some(2), true, &state), Some(CallRoute::Decline(2)));
        assert_eq!(route(1, Some(9), false, &state), None);
        assert_eq!(route(1, None, true, &state), None);
        let Some(CallRoute::Forward(target)) = route(1, Some(2), false, &state) else {
            panic!("the call is forwarded")
        };
        assert_eq!(
            (target.raft_id, target.address.as_str(), target.name.as_str()),
            (2, "10.0.0.2:2377", "m2 at 10.0.0.2:2377")
        );
    }
}
