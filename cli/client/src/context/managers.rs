//! What a context knows about its swarm, and in which order it tries the managers. This file does no I/O.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::host::DaemonHost;

/// A manager, as the leader lists it.
#[derive(Clone, Debug)]
pub(super) struct ListedManager {
    /// The address at which the other nodes reach it, as HOST:PORT.
    pub peer: String,
    /// The address with which `node add` has logged in.
    pub label: Option<String>,
    pub is_up: bool,
    /// Whether this manager has passed on the list.
    pub has_answered: bool,
}

/// The part of a context that commands learn.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(default)]
pub(super) struct KnownSwarm {
    /// The id of the swarm. It is empty until a manager has answered.
    pub id: String,
    managers: Vec<KnownManager>,
    /// The address that has served the last command.
    pub last_used: String,
    /// The ids of the latest images that the context has built at this address, if it is not its own.
    pub built: Vec<String>,
    /// The address at which the other nodes reach the context's own machine.
    own_peer: String,
    /// Whether the context logs in as another user than `node add` did. It then does so on all machines.
    has_own_user: bool,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
struct KnownManager {
    host: String,
    peer: String,
}

impl KnownSwarm {
    /// Returns a swarm whose managers a user has named.
    pub(super) fn named(hosts: &[DaemonHost]) -> Self {
        let managers = hosts.iter().map(|host| KnownManager { host: host.to_string(), peer: String::new() }).collect();
        Self { managers, ..Self::default() }
    }

    /// Returns the addresses of the managers.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &str> {
        self.managers.iter().map(|manager| manager.host.as_str())
    }

    /// Returns whether the managers have exactly these addresses in the swarm.
    pub(super) fn has_peers(&self, peers: &[String]) -> bool {
        self.managers.iter().all(|known| peers.contains(&known.peer))
            && peers.iter().all(|peer| self.managers.iter().any(|known| known.peer == *peer))
    }

    /// Returns whether the leader lists the manager at `host` as down, or not at all.
    pub(super) fn is_down(&self, host: &DaemonHost, listed: &[ListedManager]) -> bool {
        let known = self.managers.iter().find(|known| known.host == host.to_string() && !known.peer.is_empty());
        known.is_some_and(|known| !listed.iter().any(|manager| manager.is_up && manager.peer == known.peer))
    }

    /// Returns all addresses, the best one first. `given` has the context's own ones.
    pub(super) fn candidates(&self, given: &[DaemonHost]) -> Vec<DaemonHost> {
        let learned: Vec<DaemonHost> = self.hosts().filter_map(|host| DaemonHost::parse(host).ok()).collect();
        let (own, further) = given.split_at(1);
        let is_manager = learned.is_empty() || learned.iter().any(|host| host.to_string() == own[0].to_string());
        let last = further.iter().chain(&learned).filter(|host| host.to_string() == self.last_used);
        let mut all: Vec<DaemonHost> = Vec::new();
        for host in own.iter().filter(|_| is_manager).chain(last).chain(further).chain(&learned).chain(own) {
            if !all.iter().any(|other| other.to_string() == host.to_string()) {
                all.push(host.clone());
            }
        }
        all
    }

    /// Replaces the managers with the listed ones. `is_from_own` says that the list came from the address `own`.
    pub(super) fn learn(&mut self, own: &DaemonHost, listed: &[ListedManager], is_from_own: bool) {
        if let Some(manager) = listed.iter().find(|manager| is_from_own && manager.has_answered) {
            self.own_peer.clone_from(&manager.peer);
            self.has_own_user = match (own, manager.label.as_deref().map(DaemonHost::parse)) {
                (DaemonHost::Ssh(own), Some(Ok(DaemonHost::Ssh(label)))) => {
                    own.user().is_some() && own.user() != label.user()
                }
                _ => false,
            };
        }
        let mut managers: Vec<KnownManager> = Vec::new();
        // A replaced machine can be listed twice, and the entry that is up has the right address.
        for manager in listed.iter().filter(|it| it.is_up).chain(listed.iter().filter(|it| !it.is_up)) {
            for host in self.addresses(own, manager).iter().map(DaemonHost::to_string) {
                if !managers.iter().any(|known| known.host == host) {
                    managers.push(KnownManager { host, peer: manager.peer.clone() });
                }
            }
        }
        managers.sort_by(|a, b| a.host.cmp(&b.host));
        self.managers = managers;
    }

    /// Returns what the user must know about the change from `old`.
    pub(super) fn notice(&self, old: &Self, own: &DaemonHost) -> Option<String> {
        let (own, used) = (own.to_string(), &self.last_used);
        let has_moved = *used != old.last_used;
        if !old.id.is_empty() && old.id != self.id {
            Some(format!("leads to another swarm than before, at {own}"))
        } else if *used == own || used.is_empty() {
            (has_moved && !old.last_used.is_empty()).then(|| format!("uses {own} again, in place of {}", old.last_used))
        } else {
            has_moved.then(|| format!("uses the manager at {used} in place of {own}"))
        }
    }

    /// Returns the addresses at which this client probably reaches a manager.
    fn addresses(&self, own: &DaemonHost, manager: &ListedManager) -> Vec<DaemonHost> {
        if manager.peer == self.own_peer {
            return vec![own.clone()];
        }
        let name = manager.peer.rsplit_once(':').map_or("", |(name, _)| name.trim_matches(['[', ']']));
        let is_loopback = name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        let like_own = own.at(name).filter(|_| !is_loopback);
        let Some(Ok(DaemonHost::Ssh(label))) = manager.label.as_deref().map(DaemonHost::parse) else {
            return like_own.into_iter().collect();
        };
        match own {
            DaemonHost::Ssh(ssh) if self.has_own_user => {
                let mut personal = label.with_user_of(own);
                personal.uses_sudo = ssh.uses_sudo;
                vec![DaemonHost::Ssh(personal)]
            }
            DaemonHost::Ssh(_) => vec![DaemonHost::Ssh(label)],
            // The client can be in the network of the nodes, or outside. A stranger at either address gets no token.
            _ => own.at(label.name()).into_iter().chain(like_own).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(text: &str) -> DaemonHost {
        DaemonHost::parse(text).unwrap()
    }

    fn listed(peer: &str, label: &str) -> ListedManager {
        let label = Some(label.to_owned()).filter(|label| !label.is_empty());
        ListedManager { peer: format!("{peer}:2377"), label, is_up: true, has_answered: peer == "10.0.0.1" }
    }

    fn order(swarm: &KnownSwarm, own: &str) -> String {
        swarm.candidates(&host(own).machines()).iter().map(DaemonHost::to_string).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn address_of_another_manager_follows_its_label_and_the_context() {
        for (own, peer, label, wanted) in [
            ("ssh://root@a", "10.0.0.2", "ssh+sudo://ann@b:22", "ssh+sudo://ann@b:22"),
            ("ssh://alias", "10.0.0.2", "ssh://root@b", "ssh://root@b"),
            ("ssh+sudo://bob@a", "10.0.0.2", "ssh://root@b:22", "ssh+sudo://bob@b:22"),
            ("ssh+sudo://bob@a:22/s.sock", "[fd00::2]", "", "ssh+sudo://bob@[fd00::2]:22/s.sock"),
            ("ssh://a", "10.0.0.2", "unix:///s.sock", "ssh://10.0.0.2"),
            ("ssh://a", "127.0.0.1", "", ""),
            ("ssh://a", "-oX=y", "ssh://-oX=y", ""),
            ("ssh://a", "root@b", "", ""),
            ("tcp://a:2378", "10.0.0.2", "", "tcp://10.0.0.2:2378"),
            ("tcp://a:2378", "10.0.0.2", "ssh://root@b:22", "tcp://10.0.0.2:2378 tcp://b:2378"),
        ] {
            let mut swarm = KnownSwarm::default();
            swarm.learn(&host(own), &[listed("10.0.0.1", "ssh://root@a"), listed(peer, label)], true);
            assert_eq!(order(&swarm, own), format!("{own} {wanted}").trim_end(), "{peer} {label}");
        }
    }

    #[test]
    fn own_machine_comes_first_while_it_is_a_manager_and_then_the_last_used_one() {
        let [a, b, c] = [listed("10.0.0.1", ""), listed("10.0.0.2", "ssh://b"), listed("10.0.0.3", "ssh://c")];
        let mut swarm = KnownSwarm { last_used: "ssh://c".to_owned(), ..KnownSwarm::default() };
        for (managers, is_from_own, wanted) in [
            (vec![a.clone(), b.clone(), c.clone()], true, "ssh://z ssh://c ssh://b"),
            (vec![b.clone(), c], false, "ssh://c ssh://b ssh://z"),
            (vec![b, a], false, "ssh://z ssh://b"),
        ] {
            swarm.learn(&host("ssh://z"), &managers, is_from_own);
            assert_eq!(order(&swarm, "ssh://z"), wanted);
        }
    }

    #[test]
    fn user_hears_of_each_move_once() {
        let swarm = |id: &str, used: &str| KnownSwarm {
            id: id.to_owned(),
            last_used: if used.is_empty() { String::new() } else { format!("ssh://{used}") },
            ..KnownSwarm::default()
        };
        for (old, new, wanted) in [
            (swarm("", ""), swarm("1", "a"), ""),
            (swarm("1", "a"), swarm("1", "b"), "uses the manager at ssh://b in place of ssh://a"),
            (swarm("1", "b"), swarm("1", "b"), ""),
            (swarm("1", "b"), swarm("1", "a"), "uses ssh://a again, in place of ssh://b"),
            (swarm("1", "a"), swarm("2", "a"), "leads to another swarm than before, at ssh://a"),
        ] {
            assert_eq!(new.notice(&old, &host("ssh://a")).unwrap_or_default(), wanted);
        }
    }

    #[test]
    fn context_of_an_earlier_release_tries_its_addresses_in_their_order() {
        assert_eq!(order(&KnownSwarm::default(), "tcp://b:1,tcp://a:1"), "tcp://b:1 tcp://a:1");
    }
}
