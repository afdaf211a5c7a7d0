//! The state that the daemon and the keeper share, and the messages that change it.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_network::dns::{DnsView, NameRecord, Records};

use crate::container::ContainerId;

/// A sign that the daemon works. Both times are measured since boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pulse {
    /// Time of this pulse.
    pub at: Duration,
    /// The daemon counts as away if it has sent no further pulse by this time.
    pub next_due: Duration,
}

/// Device and inode number of a socket file.
pub(super) type SocketFileId = (u64, u64);

/// A change of the state. A daemon reads the messages of an older keeper, so existing messages must
/// keep their JSON form. Unknown messages are skipped.
#[derive(Serialize, Deserialize)]
pub(super) enum KeeperMessage {
    Records {
        network: String,
        owner: String,
        records: Vec<NameRecord>,
    },
    RemoveNetwork(String),
    /// The records include the names of the overlay networks.
    Complete,
    /// Sets the view of a container. The first such message has the container's three descriptors.
    Listen {
        container: ContainerId,
        view: DnsView,
        has_overlay: bool,
    },
    Close(ContainerId),
    /// Replaces the API socket with the descriptor of this message, or removes it.
    ApiSocket(Option<SocketFileId>),
    /// Sets the API socket of this task to the descriptor of this message, or removes it if the
    /// message has none.
    TaskSocket(String),
    Instructions(Option<Value>),
    Pulse(Pulse),
    /// The last message of a copy of the whole state.
    End,
}

/// The descriptors of a message.
pub(super) type Descriptors = Arc<[OwnedFd]>;

/// The DNS sockets of a container, with their settings.
pub(super) struct KeptListener {
    pub(super) view: DnsView,
    pub(super) has_overlay: bool,
    pub(super) descriptors: Descriptors,
}

/// The result of all messages so far.
#[derive(Default)]
pub(super) struct KeeperState {
    pub(super) records: Arc<RwLock<Records>>,
    pub(super) is_complete: bool,
    pub(super) listeners: BTreeMap<ContainerId, KeptListener>,
    pub(super) api_socket: Option<(SocketFileId, Descriptors)>,
    pub(super) task_sockets: BTreeMap<String, Descriptors>,
    pub(super) instructions: Option<Value>,
    pub(super) pulse: Option<Pulse>,
}

impl KeeperState {
    pub(super) fn apply(&mut self, message: KeeperMessage, descriptors: Descriptors) {
        match message {
            KeeperMessage::Records { network, owner, records } => self.records.write().set(&network, &owner, records),
            KeeperMessage::RemoveNetwork(network) => self.records.write().remove_network(&network),
            KeeperMessage::Complete => self.is_complete = true,
            KeeperMessage::Listen { container, view, has_overlay } => {
                let descriptors = self.listeners.remove(&container).map_or(descriptors, |known| known.descriptors);
                self.listeners.insert(container, KeptListener { view, has_overlay, descriptors });
            }
            KeeperMessage::Close(container) => drop(self.listeners.remove(&container)),
            KeeperMessage::ApiSocket(file) => self.api_socket = file.map(|file| (file, descriptors)),
            KeeperMessage::TaskSocket(task) if descriptors.is_empty() => drop(self.task_sockets.remove(&task)),
            KeeperMessage::TaskSocket(task) => drop(self.task_sockets.insert(task, descriptors)),
            KeeperMessage::Instructions(instructions) => self.instructions = instructions,
            KeeperMessage::Pulse(pulse) => self.pulse = Some(pulse),
            KeeperMessage::End => {}
        }
    }

    /// Returns the messages that create this state. The records come before the sockets, so a
    /// receiver never answers from a part of the records.
    pub(super) fn copy(&self) -> Vec<(KeeperMessage, Descriptors)> {
        let mut plain = Vec::new();
        for (network, owner, records) in self.records.read().entries() {
            plain.push(KeeperMessage::Records {
                network: network.clone(),
                owner: owner.clone(),
                records: records.clone(),
            });
        }
        plain.extend(self.is_complete.then_some(KeeperMessage::Complete));
        plain.push(KeeperMessage::Instructions(self.instructions.clone()));
        plain.extend(self.pulse.map(KeeperMessage::Pulse));
        let mut all: Vec<_> = plain.into_iter().map(|message| (message, Descriptors::default())).collect();
        for (container, KeptListener { view, has_overlay, descriptors }) in &self.listeners {
            let message =
                KeeperMessage::Listen { container: container.clone(), view: view.clone(), has_overlay: *has_overlay };
            all.push((message, Arc::clone(descriptors)));
        }
        all.extend(self.api_socket.clone().map(|(file, socket)| (KeeperMessage::ApiSocket(Some(file)), socket)));
        all.extend(
            self.task_sockets.clone().into_iter().map(|(task, socket)| (KeeperMessage::TaskSocket(task), socket)),
        );
        all.push((KeeperMessage::End, Descriptors::default()));
        all
    }
}
