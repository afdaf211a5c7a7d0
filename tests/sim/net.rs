//! The simulated network: streams between agents and managers. The packets of one stream stay in
//! order. Packets of different streams can overtake each other.
//!
//! If the link between an agent and a manager is cut, packets in the affected direction are
//! delayed, as in TCP. They arrive when the link is restored, unless one side has closed the
//! connection. If a connection is reset, all its packets in flight are lost.

use std::collections::{BTreeMap, VecDeque};

use skep_proto::pb;

use super::context::SimContext;
use super::queue::{ConnId, Side, SimEvent};
use super::time::{MS, Micros, SECOND};

/// An agent closes a connection if no packet arrives for this time. The value is the ping interval
/// plus a margin.
const AGENT_TIMEOUT: Micros = 5 * SECOND;

/// A manager closes a connection if no packet arrives for this time.
const MANAGER_TIMEOUT: Micros = 20 * SECOND;

/// A packet of a stream.
#[derive(Debug)]
pub(crate) enum Packet {
    /// The agent opens the stream.
    Open(Box<pb::Hello>),
    /// The manager accepts the stream.
    Accept,
    /// A message to the manager.
    FromAgent(Box<pb::AgentMessage>),
    /// A message to the agent.
    FromManager(Box<pb::ManagerMessage>),
    /// The sender sends nothing more on this stream.
    End,
}

#[derive(Debug, Default)]
struct PacketQueue {
    packets: VecDeque<Packet>,
    last_arrival: Micros,
}

/// A connection, which carries one stream.
#[derive(Debug)]
pub(crate) struct Conn {
    pub(crate) agent: usize,
    pub(crate) manager: usize,
    /// Whether each side still has the connection open. The agent's side is first.
    is_open: [bool; 2],
    /// True if the connection was reset. No packet arrives after this.
    is_broken: bool,
    queues: [PacketQueue; 2],
}

/// A one-way interruption of the link between two managers. Messages in this direction are lost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkCut {
    /// The time when the link is restored.
    pub(crate) until: Micros,
    /// If set, the link flaps: it switches between cut and restored at this interval.
    pub(crate) flap_interval: Option<Micros>,
}

/// All connections, and all links that are currently cut.
#[derive(Debug, Default)]
pub(crate) struct Net {
    conns: BTreeMap<ConnId, Conn>,
    last_id: ConnId,
    agent_cuts: BTreeMap<(usize, usize), [Micros; 2]>,
    /// The interrupted links between managers. The key is the sender and the receiver.
    manager_cuts: BTreeMap<(usize, usize), LinkCut>,
}

fn side_index(side: Side) -> usize {
    match side {
        Side::Agent => 0,
        Side::Manager => 1,
    }
}

fn opposite(side: Side) -> Side {
    match side {
        Side::Agent => Side::Manager,
        Side::Manager => Side::Agent,
    }
}

impl Net {
    /// Returns a connection, or `None` if both sides have closed it.
    pub(crate) fn conn(&self, id: ConnId) -> Option<&Conn> {
        self.conns.get(&id)
    }

    /// Returns whether this side still has the connection open.
    pub(crate) fn is_open(&self, id: ConnId, side: Side) -> bool {
        self.conns.get(&id).is_some_and(|conn| conn.is_open[side_index(side)])
    }

    /// Returns the number of packets in flight to this side.
    pub(crate) fn in_flight(&self, id: ConnId, side: Side) -> usize {
        self.conns.get(&id).map_or(0, |conn| conn.queues[side_index(side)].packets.len())
    }

    /// Returns all connections between this agent and this manager. `None` means any agent or any
    /// manager.
    fn conns_between(&self, agent: Option<usize>, manager: Option<usize>) -> Vec<ConnId> {
        let matches = |conn: &Conn| agent.is_none_or(|a| a == conn.agent) && manager.is_none_or(|m| m == conn.manager);
        self.conns.iter().filter(|(_, conn)| matches(conn)).map(|(id, _)| *id).collect()
    }

    pub(crate) fn cut_until(&self, id: ConnId, side: Side) -> Micros {
        let link = self.conns.get(&id).map(|conn| (conn.agent, conn.manager));
        link.and_then(|link| self.agent_cuts.get(&link)).map_or(0, |until| until[side_index(side)])
    }

    /// Cuts the link from one manager to another.
    pub(crate) fn cut_between(&mut self, from: usize, to: usize, cut: LinkCut) {
        self.manager_cuts.insert((from, to), cut);
    }

    /// Returns whether the link from one manager to another is cut now.
    pub(crate) fn is_cut_between(&self, from: usize, to: usize, now: Micros) -> bool {
        let is_active =
            |cut: &LinkCut| cut.until > now && cut.flap_interval.is_none_or(|span| (now / span).is_multiple_of(2));
        self.manager_cuts.get(&(from, to)).is_some_and(is_active)
    }

    fn remove_if_closed(&mut self, id: ConnId) {
        if self.conns.get(&id).is_some_and(|conn| conn.is_open == [false, false]) {
            self.conns.remove(&id);
        }
    }
}

impl SimContext {
    /// Opens a connection from an agent to a manager.
    pub(crate) fn open_conn(&mut self, agent: usize, manager: usize, hello: Box<pb::Hello>) -> ConnId {
        self.net.last_id += 1;
        let id = self.net.last_id;
        let conn = Conn { agent, manager, is_open: [true, true], is_broken: false, queues: Default::default() };
        self.net.conns.insert(id, conn);
        self.send(id, Side::Manager, Packet::Open(hello));
        id
    }

    /// Sends a packet to this side of a connection.
    pub(crate) fn send(&mut self, id: ConnId, to: Side, packet: Packet) {
        let delay = self.rng.delay(2 * MS, self.faults.latency_max);
        let now = self.now;
        let Some(conn) = self.net.conns.get_mut(&id).filter(|conn| !conn.is_broken) else { return };
        let queue = &mut conn.queues[side_index(to)];
        queue.last_arrival = queue.last_arrival.max(now + delay);
        queue.packets.push_back(packet);
        let at = queue.last_arrival;
        self.schedule_at(at, SimEvent::PacketArrived(id, to));
    }

    /// Returns the packet that arrives at this side now. Returns `None` if the link is cut or this
    /// side has closed the connection.
    pub(crate) fn receive(&mut self, id: ConnId, at: Side) -> Option<Packet> {
        let until = self.net.cut_until(id, at);
        if until > self.now {
            self.schedule_at(until + MS, SimEvent::PacketArrived(id, at));
            return None;
        }
        let conn = self.net.conns.get_mut(&id)?;
        let packet = conn.queues[side_index(at)].packets.pop_front()?;
        if conn.is_open[side_index(at)] {
            return Some(packet);
        }
        // The receiver has already closed the connection. Notify the sender, unless it has closed
        // the connection too.
        self.disconnect_within(id, opposite(at), 5 * MS);
        None
    }

    /// Closes one side of a connection. If `notify` is set, the other side first receives the
    /// packets in flight, and then learns that the connection is closed.
    pub(crate) fn close_conn(&mut self, id: ConnId, side: Side, notify: bool) {
        let Some(conn) = self.net.conns.get_mut(&id) else { return };
        conn.is_open[side_index(side)] = false;
        if notify && conn.is_open[side_index(opposite(side))] {
            self.send(id, opposite(side), Packet::End);
        }
        self.net.remove_if_closed(id);
    }

    /// Schedules an event that tells one side that the connection is broken. The parameter `within`
    /// is the upper limit of the random delay.
    pub(crate) fn disconnect_within(&mut self, id: ConnId, side: Side, within: Micros) {
        if self.net.is_open(id, side) {
            let delay = self.rng.between(0, within);
            self.schedule_in(delay, SimEvent::ConnectionLost(id, side));
        }
    }

    /// Breaks a connection. The packets in flight are lost, and both sides notice it.
    pub(crate) fn reset_conn(&mut self, id: ConnId) {
        let Some(conn) = self.net.conns.get_mut(&id) else { return };
        conn.is_broken = true;
        conn.queues.iter_mut().for_each(|queue| queue.packets.clear());
        self.disconnect_within(id, Side::Agent, 50 * MS);
        self.disconnect_within(id, Side::Manager, 50 * MS);
    }

    /// Closes all connections of a process that has ended. If its machine is up, the kernel informs
    /// the peers immediately. Otherwise the peers notice the loss only after a timeout.
    pub(crate) fn close_all_conns(&mut self, side: Side, process: usize, is_host_up: bool) {
        let (agent, manager) = if side == Side::Agent { (Some(process), None) } else { (None, Some(process)) };
        for id in self.net.conns_between(agent, manager) {
            self.close_conn(id, side, false);
            let timeout = if side == Side::Agent { MANAGER_TIMEOUT } else { AGENT_TIMEOUT };
            self.disconnect_within(id, opposite(side), if is_host_up { 5 * MS } else { timeout });
        }
    }

    /// Cuts the link between an agent and a manager for the time `span`. The sides listed in `to`
    /// receive no packets during the cut. If the cut outlasts a side's timeout, that side closes
    /// its connections.
    pub(crate) fn cut_link(&mut self, agent: usize, manager: usize, to: &[Side], span: Micros) {
        let until = self.now + span;
        for side in to {
            self.net.agent_cuts.entry((agent, manager)).or_default()[side_index(*side)] = until;
        }
        for id in self.net.conns_between(Some(agent), Some(manager)) {
            for (side, timeout) in [(Side::Agent, AGENT_TIMEOUT), (Side::Manager, MANAGER_TIMEOUT)] {
                if span > timeout && self.net.is_open(id, side) {
                    self.schedule_in(timeout, SimEvent::ConnectionLost(id, side));
                }
            }
        }
    }

    /// Restores all links.
    pub(crate) fn restore_links(&mut self) {
        self.net.agent_cuts.clear();
        self.net.manager_cuts.clear();
    }

    /// Returns a random connection, or `None` if there is none.
    pub(crate) fn random_conn(&mut self) -> Option<ConnId> {
        let ids: Vec<ConnId> = self.net.conns.keys().copied().collect();
        self.rng.pick(&ids)
    }
}
