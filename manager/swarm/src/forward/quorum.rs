//! Explains why there is no leader, and what the operator can do.

use std::collections::BTreeSet;
use std::fmt;

use skep_proto::model::Node;

use skep_manager_state::group::quorum;
use skep_manager_state::store::State;

/// Maximum number of managers that are listed by name in a message.
const NAMED_MAX: usize = 5;

/// The number of managers, and which of them this manager can reach.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumStatus {
    managers: usize,
    reachable: usize,
    /// Raft id and name of each manager that does not answer.
    silent: Vec<(u64, String)>,
    /// Names of the managers that answer, but still use a root certificate that was replaced.
    behind: Vec<String>,
    /// Whether a manager needs the unlock key when it starts.
    locking: bool,
    trust_mismatch: bool,
    /// Whether this node's agent has a session, which proves that the swarm has a leader.
    is_cut_off: bool,
}

impl QuorumStatus {
    /// Creates the status. `state` contains all managers. `reachable` contains the Raft ids of the
    /// managers that this manager can reach, including its own id. An empty set means that this
    /// manager does not know yet which managers it can reach.
    #[must_use]
    pub fn new(state: &State, reachable: &BTreeSet<u64>) -> Self {
        let managers = state.managers().count();
        if reachable.is_empty() {
            return Self { managers, reachable: managers, ..Self::default() };
        }
        let id = |node: &Node| node.manager.as_ref().map_or(0, |manager| manager.raft_id);
        let silent: Vec<(u64, String)> =
            state.managers().filter(|node| !reachable.contains(&id(node))).map(|node| (id(node), name(node))).collect();
        let locking = state.cluster().is_some_and(|cluster| cluster.lock.key.is_some());
        Self { managers, reachable: managers - silent.len(), silent, locking, ..Self::default() }
    }

    /// Records which managers have missed a root rotation and still use the old root certificate.
    /// Such a manager is reachable, but its TLS handshakes fail. `trust_mismatch` is true if this
    /// manager missed the rotation. `behind` lists the Raft ids of other managers that missed it.
    #[must_use]
    pub fn trust_mismatch(self, trust_mismatch: bool, behind: &BTreeSet<u64>) -> Self {
        let (behind, silent) = self.silent.into_iter().partition::<Vec<_>, _>(|(id, _)| behind.contains(id));
        let behind = behind.into_iter().map(|(_, name)| name).collect();
        Self { trust_mismatch, silent, behind, ..self }
    }

    /// Records whether the swarm has a leader that this manager does not hear.
    pub fn cut_off(self, is_cut_off: bool) -> Self {
        Self { is_cut_off, ..self }
    }

    /// Returns whether the quorum is lost: too few managers are reachable to elect a leader.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.managers > 0 && self.reachable < quorum(self.managers)
    }

    fn silent(&self) -> String {
        let named: Vec<&str> = self.silent.iter().take(NAMED_MAX).map(|(_, name)| name.as_str()).collect();
        let more = if self.silent.len() > NAMED_MAX { ", ..." } else { "" };
        format!("{}{more}", named.join(", "))
    }
}

fn name(node: &Node) -> String {
    let address = node.manager.as_ref().map_or("", |manager| manager.address.as_str());
    format!("{} at {address}", node.description.hostname)
}

impl QuorumStatus {
    /// Returns the explanation that users see in this manager's status: what is missing, what still
    /// works, and what to do.
    #[must_use]
    pub fn explain(&self) -> String {
        let quorum = quorum(self.managers);
        if self.trust_mismatch {
            return LEFT_BEHIND.to_owned();
        }
        if self.reachable >= quorum {
            return NOT_YET.to_owned();
        }
        if self.is_cut_off {
            return CUT_OFF.to_owned();
        }
        format!(
            "the swarm has lost its quorum: {}, and {quorum} are needed for a quorum; running tasks go on, but nothing can be \
             changed or listed, and no task is started or moved; {}",
            self.missing(),
            self.solutions()
        )
    }

    /// Returns a message that says which managers are missing, and why.
    fn missing(&self) -> String {
        let Self { managers, silent, behind, .. } = self;
        let silent = (!silent.is_empty() || behind.is_empty())
            .then(|| format!("{} of its {managers} managers do not answer ({})", silent.len(), self.silent()));
        let behind = (!behind.is_empty()).then(|| {
            let count = behind.len();
            format!(
                "{count} of its {managers} managers know only a root certificate that was replaced ({})",
                behind.join(", ")
            )
        });
        [silent, behind].into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    /// Returns advice on the two ways to restore a leader: start the missing managers, or continue
    /// with one manager. Only the operator knows which way is right.
    fn solutions(&self) -> String {
        let unlock = if self.locking { " and unlock them with `skep swarm unlock` there" } else { "" };
        let behind = match self.behind.as_slice() {
            [] => String::new(),
            behind => format!(
                "; {} cannot help: once the swarm has a leader, use `skep swarm leave --force` there and join again with a new token",
                behind.join(", ")
            ),
        };
        let doubt = if self.reachable == 1 && self.managers > 2 {
            "; first run `skep node ls` on another manager, because a new address or a firewall may only cut this one off"
        } else {
            ""
        };
        format!(
            "start the missing managers again{unlock}, or, if they are gone for good, continue with only this one: `skep swarm init \
             --force-new-cluster`{doubt}{behind}"
        )
    }
}

/// Error message during an election, and shortly after a manager has started.
const NOT_YET: &str =
    "this manager knows no leader at present: the managers are electing one, or this manager has not reached them yet";

/// Error message from a manager whose agent reaches the leader.
const CUT_OFF: &str = "the swarm has a leader, but the other managers do not reach this one; use another manager, and see \
                       `skep problems` there; this machine may have a new address, or a firewall blocks the port of managers";

/// Error message from a manager that missed a root certificate rotation while it was disconnected.
pub const LEFT_BEHIND: &str = "the other managers answer but reject this manager's certificate: it was left behind when the \
                               swarm's root certificate was replaced; its tasks run on; to bring it back, leave with `skep swarm leave \
                               --force` here and join again with a new token";

impl fmt::Display for QuorumStatus {
    /// Writes why there is no leader, and what to do.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { managers, reachable, .. } = self;
        let quorum = quorum(self.managers);
        if self.trust_mismatch {
            return f.write_str(LEFT_BEHIND);
        }
        if *managers == 0 {
            return write!(f, "this manager has no state of the swarm yet; try again in a moment");
        }
        if *reachable >= quorum {
            return write!(
                f,
                "none was elected in time among its {managers} managers; nothing was changed; try again in a moment; if it \
                 fails again, check the managers' logs"
            );
        }
        if self.is_cut_off {
            return f.write_str(CUT_OFF);
        }
        write!(
            f,
            "{} and {quorum} are needed to elect one; nothing was changed, and tasks run on; {}",
            self.missing(),
            self.solutions()
        )
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{Cluster, UnlockKey};

    use super::*;
    use crate::fixture::{World, manager_state};
    use skep_manager_state::store::Change;

    fn status_text(managers: &[u64], reachable: &[u64]) -> String {
        let managers: Vec<(u64, String)> = managers.iter().map(|id| (*id, format!("10.0.0.{id}:2377"))).collect();
        let managers: Vec<(u64, &str)> = managers.iter().map(|(id, address)| (*id, address.as_str())).collect();
        QuorumStatus::new(&manager_state(&managers), &reachable.iter().copied().collect()).to_string()
    }

    #[test]
    fn lost_quorum_error_suggests_solutions() {
        let text = status_text(&[1, 2, 3], &[1]);
        for words in ["2 of its 3 managers do not answer", "m2 at 10.0.0.2:2377, m3 at 10.0.0.3:2377", "2 are needed"] {
            assert!(text.contains(words), "{text}");
        }
        assert!(text.contains("start the missing managers") && text.contains("tasks run on"), "{text}");
        assert!(text.contains("`skep swarm init --force-new-cluster`"), "{text}");
    }

    #[test]
    fn status_explains_a_lost_quorum() {
        let state = manager_state(&[(1, "10.0.0.1:2377"), (2, "10.0.0.2:2377"), (3, "10.0.0.3:2377")]);
        let text = |reachable: &[u64]| QuorumStatus::new(&state, &reachable.iter().copied().collect()).explain();
        for words in ["2 of its 3 managers do not answer (m1 at", "running tasks go on", "--force-new-cluster"] {
            assert!(text(&[2]).contains(words), "{}", text(&[2]));
        }
        assert!(text(&[1, 2]).starts_with("this manager knows no leader at present"));
        assert_eq!(text(&[]), text(&[1, 2]), "it does not know yet which managers it can reach");
    }

    #[test]
    fn node_with_a_leader_is_not_told_to_force_a_new_cluster() {
        let state = manager_state(&[(1, "10.0.0.1:2377"), (2, "10.0.0.2:2377"), (3, "10.0.0.3:2377")]);
        let status = QuorumStatus::new(&state, &BTreeSet::from([3])).cut_off(true);
        for text in [status.explain(), status.to_string()] {
            assert!(text.contains("has a leader") && !text.contains("--force-new-cluster"), "{text}");
        }
    }

    #[test]
    fn long_election_is_not_reported_as_a_lost_quorum() {
        for reachable in [&[1, 2][..], &[]] {
            let text = status_text(&[1, 2, 3], reachable);
            assert!(text.contains("none was elected in time") && !text.contains("missing"), "{text}");
        }
        assert!(status_text(&[], &[1]).contains("no state of the swarm yet"));
    }

    #[test]
    fn lost_quorum_message_mentions_the_unlock_key_if_autolock_is_on() {
        let mut world = World { state: manager_state(&[(1, "a:1"), (2, "b:1"), (3, "c:1")]), ..World::new(0) };
        world.create_cluster(5);
        let alone = BTreeSet::from([1]);
        let text = QuorumStatus::new(&world.state, &alone).explain();
        assert!(!text.contains("unlock"), "{text}");
        let cluster = world.state.cluster().unwrap();
        let lock = cluster.lock.with_key(Some(UnlockKey::new([7; 32])));
        let locking = Cluster { lock, ..Cluster::clone(cluster) };
        world.apply(vec![Change::PutCluster(Box::new(locking))]);
        let text = QuorumStatus::new(&world.state, &alone).explain();
        assert!(text.contains("again and unlock them with `skep swarm unlock` there, or, if"), "{text}");
    }

    #[test]
    fn manager_with_an_outdated_root_certificate_is_told_to_rejoin() {
        let state = manager_state(&[(1, "10.0.0.1:2377"), (2, "10.0.0.2:2377"), (3, "10.0.0.3:2377")]);
        let status = QuorumStatus::new(&state, &BTreeSet::from([1])).trust_mismatch(true, &BTreeSet::new());
        for text in [status.explain(), status.to_string()] {
            assert!(text.contains("left behind") && text.contains("`skep swarm leave --force`"), "{text}");
            assert!(!text.contains("--force-new-cluster"), "{text}");
        }
    }

    #[test]
    fn status_shows_managers_with_an_outdated_root_certificate() {
        let state = manager_state(&[(1, "10.0.0.1:2377"), (2, "10.0.0.2:2377"), (3, "10.0.0.3:2377")]);
        let status = QuorumStatus::new(&state, &BTreeSet::from([1])).trust_mismatch(false, &BTreeSet::from([3]));
        for text in [status.explain(), status.to_string()] {
            for words in [
                "1 of its 3 managers do not answer (m2 at 10.0.0.2:2377)",
                "1 of its 3 managers know only a root certificate that was replaced (m3 at 10.0.0.3:2377)",
                "continue with only this one: `skep swarm init --force-new-cluster`",
                "m3 at 10.0.0.3:2377 cannot help",
            ] {
                assert!(text.contains(words), "{text}");
            }
        }
    }

    #[test]
    fn error_message_lists_at_most_five_missing_managers() {
        let text = status_text(&[1, 2, 3, 4, 5, 6, 7, 8, 9], &[1]);
        assert!(text.contains("8 of its 9") && text.contains(", ...)"), "{text}");
    }
}
