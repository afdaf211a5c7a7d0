//! Collects the writes for the next proposal.

use std::collections::BTreeMap;

use skep_proto::model::{Moment, NodeDescription, NodeId, NodeStatus, SessionId};

use skep_manager_state::store::{Change, ObservedStatus, ProposeError, Transaction};

/// Maximum number of task statuses in one proposal. A RUNNING status has about 150 bytes, so a
/// proposal stays below one megabyte. Further statuses go into the next proposal, a few
/// milliseconds later.
pub const BATCH_MAX: usize = 4_096;

/// Soft limit on the size of one proposal in bytes. The last report in a proposal can exceed it by
/// up to 4 MiB, the maximum gRPC message size. That is safe, because a Raft log entry can hold 32
/// MiB.
pub const BATCH_BYTES_MAX: usize = 8 << 20;

/// A change that must be committed.
#[derive(Clone, Debug, PartialEq)]
pub enum PendingWrite {
    /// The statuses in one report of an agent.
    Report {
        /// The report to acknowledge after the commit.
        from: ReportId,
        /// The statuses.
        reported: Vec<ObservedStatus>,
    },
    /// Task statuses that need no acknowledgement, such as those of tasks that stopped on an
    /// unreachable node. They must be committed before that node is marked ready again.
    Statuses(Vec<ObservedStatus>),
    /// The status of a node. The newest status replaces earlier ones in the same proposal.
    Node {
        /// The node.
        node: NodeId,
        /// The new status.
        status: NodeStatus,
        /// The node's description, if it may have changed.
        description: Option<Box<NodeDescription>>,
    },
}

/// Identifies a report, so that the right session gets the acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportId {
    /// The node that sent the report.
    pub node: NodeId,
    /// The session in which the node sent the report.
    pub session: SessionId,
    /// Number of the report in the session.
    pub seq: u64,
}

/// Writes that wait for a proposal.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The writes, in the order of their arrival.
    writes: Vec<PendingWrite>,
    items: usize,
    bytes: usize,
    /// Maximum number of writes in the next proposal, or `None` for no limit. A limit is set when a
    /// proposal turns out to be too large for the Raft log.
    part: Option<usize>,
}

impl Batch {
    /// Adds a write.
    pub fn add(&mut self, write: PendingWrite) {
        self.items += write.items();
        self.bytes += write.bytes();
        self.writes.push(write);
    }

    /// Returns whether the batch has reached the maximum size of a proposal.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.items >= BATCH_MAX || self.bytes >= BATCH_BYTES_MAX
    }

    /// Returns whether the batch is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns the transactions to propose. All task statuses share one transaction. This is safe,
    /// because the store skips an outdated task status and applies the others. Each node status
    /// gets its own transaction, because the store refuses the whole transaction if the node was
    /// removed.
    #[must_use]
    pub fn transactions(&self, at: Moment) -> Vec<Transaction> {
        let (mut all, mut nodes) = (Vec::new(), BTreeMap::new());
        for write in &self.writes[..self.proposed_writes()] {
            match write {
                PendingWrite::Report { reported, .. } | PendingWrite::Statuses(reported) => {
                    all.extend(reported.iter().cloned())
                }
                PendingWrite::Node { node, status, description } => {
                    let latest = nodes.entry(*node).or_insert((status, None));
                    *latest = (status, description.as_ref().or(latest.1));
                }
            }
        }
        let reports = (!all.is_empty()).then_some(Change::Report(all));
        let nodes = nodes.into_iter().map(|(node, (status, description))| Change::SetNodeStatus {
            node,
            status: status.clone(),
            description: description.cloned(),
        });
        nodes.chain(reports).map(|change| Transaction { changes: vec![change], at }).collect()
    }

    /// Processes the result of a proposal. Writes that can be retried stay in the batch.
    pub fn proposed(&mut self, error: Option<&ProposeError>) -> ProposalOutcome {
        match error {
            None => ProposalOutcome::Committed(self.take_proposed()),
            Some(ProposeError::NotLeader) => {
                self.forget_reports();
                ProposalOutcome::NotLeader
            }
            Some(ProposeError::TooLarge { .. }) => self.split(),
            Some(_) => ProposalOutcome::Retry,
        }
    }

    fn proposed_writes(&self) -> usize {
        self.part.unwrap_or(self.writes.len()).min(self.writes.len())
    }

    fn take_proposed(&mut self) -> Vec<ReportId> {
        let rest = self.writes.split_off(self.proposed_writes());
        let done = std::mem::replace(&mut self.writes, rest);
        self.part = None;
        self.count();
        done.into_iter().filter_map(|write| write.report_id()).collect()
    }

    /// Halves the size of the next proposal. A single item that is too large is dropped, because it
    /// can never be stored and would block the reports of other nodes.
    fn split(&mut self) -> ProposalOutcome {
        let writes = self.proposed_writes();
        if writes > 1 {
            self.part = Some(writes / 2);
            return ProposalOutcome::Smaller;
        }
        self.part = Some(1);
        let Some(first) = self.writes.first_mut() else { return ProposalOutcome::Smaller };
        let outcome = match first {
            PendingWrite::Report { reported, .. } | PendingWrite::Statuses(reported) if reported.len() > 1 => {
                // Split the report in two. Acknowledge it only when the second half is committed.
                let second = reported.split_off(reported.len() / 2);
                let half = std::mem::replace(reported, second);
                self.writes.insert(0, PendingWrite::Statuses(half));
                ProposalOutcome::Smaller
            }
            PendingWrite::Report { reported, from } => {
                reported.clear();
                ProposalOutcome::Dropped(Some(from.node))
            }
            PendingWrite::Statuses(reported) => {
                ProposalOutcome::Dropped(reported.pop().and_then(|reported| reported.node))
            }
            PendingWrite::Node { node, .. } => {
                let node = *node;
                self.writes.remove(0);
                ProposalOutcome::Dropped(Some(node))
            }
        };
        self.count();
        outcome
    }

    /// Removes the task reports from the batch, because the agents resend them in their next
    /// sessions. Keeps the node statuses, because they are never resent.
    fn forget_reports(&mut self) {
        self.writes.retain(|write| matches!(write, PendingWrite::Node { .. }));
        self.part = None;
        self.count();
    }

    fn count(&mut self) {
        self.items = self.writes.iter().map(PendingWrite::items).sum();
        self.bytes = self.writes.iter().map(PendingWrite::bytes).sum();
    }
}

impl PendingWrite {
    fn items(&self) -> usize {
        match self {
            Self::Report { reported, .. } | Self::Statuses(reported) => reported.len(),
            Self::Node { .. } => 1,
        }
    }

    /// Returns approximately how many bytes this write needs in the Raft log.
    fn bytes(&self) -> usize {
        match self {
            Self::Report { reported, .. } | Self::Statuses(reported) => reported.iter().map(size).sum(),
            Self::Node { status, description, .. } => {
                let described = description.as_deref().map_or(0, described);
                128 + status.message.len() + status.address.len() + described
            }
        }
    }

    fn report_id(&self) -> Option<ReportId> {
        if let Self::Report { from, .. } = self { Some(*from) } else { None }
    }
}

/// Tells the caller what to do after a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// Acknowledge these reports.
    Committed(Vec<ReportId>),
    /// Propose again after a pause.
    Retry,
    /// Retry with a smaller proposal, because the last one was too large for the Raft log.
    Smaller,
    /// Log an error: an item was dropped because it is too large for the Raft log. The value is the
    /// node that sent the item.
    Dropped(Option<NodeId>),
    /// End all sessions, because this manager is not the leader.
    NotLeader,
}

fn size(reported: &ObservedStatus) -> usize {
    let status = &reported.status;
    128 + status.message.len() + status.error.len() + status.container_id.len() + status.ports.len() * 16
}

fn described(description: &NodeDescription) -> usize {
    let labels = description.engine_labels.iter().map(|(key, value)| key.len() + value.len() + 8);
    let data = &description.data;
    let unwritten = data.marks.first_writes.iter().flat_map(|it| &it.unwritten);
    let sources =
        data.volumes.keys().chain(data.paths.keys()).chain(&data.stacks).chain(unwritten).map(|name| name.len() + 8);
    let written = data.marks.first_writes.iter().flat_map(|it| &it.written);
    let marks = data.marks.sources.keys().chain(data.marks.owners.keys()).map(|name| name.len() + 32).sum::<usize>()
        + written.map(|(source, volumes)| source.len() + volumes.size()).sum::<usize>()
        + (data.marks.deleted.len() + data.marks.kept_for.len() + data.marks.given_up.len()) * 32;
    128 + description.hostname.len() + description.trouble.len() + labels.chain(sources).sum::<usize>() + marks
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{NodeState, TaskId, TaskState, TaskStatus};

    use super::*;
    use skep_manager_state::store::codec;

    fn node(id: u128, state: NodeState, described: bool) -> PendingWrite {
        let status = NodeStatus::new(state, "", "");
        let description = described.then(Box::default);
        PendingWrite::Node { node: NodeId::new(id), status, description }
    }

    fn report(seq: u64) -> PendingWrite {
        let from = ReportId { node: NodeId::new(1), session: SessionId::new(1), seq };
        let status = TaskStatus::new(TaskState::Running, Moment(1), "started");
        PendingWrite::Report {
            from,
            reported: vec![ObservedStatus { task: TaskId::new(1), node: Some(NodeId::new(1)), status }],
        }
    }

    #[test]
    fn batch_keeps_only_the_newest_status_of_a_node() {
        let mut batch = Batch::default();
        batch.add(node(1, NodeState::Ready, true));
        batch.add(node(1, NodeState::Down, false));
        let transactions = batch.transactions(Moment(5));
        let [Transaction { changes, .. }] = transactions.as_slice() else { panic!("{transactions:?}") };
        let [Change::SetNodeStatus { status, description, .. }] = changes.as_slice() else { panic!("{changes:?}") };
        assert_eq!(status.state, NodeState::Down);
        assert!(description.is_some());
    }

    #[test]
    fn task_reports_of_a_batch_are_committed_in_one_transaction() {
        let mut batch = Batch::default();
        for write in [report(1), report(2), node(1, NodeState::Down, false), node(2, NodeState::Down, false)] {
            batch.add(write);
        }
        assert_eq!(batch.transactions(Moment(5)).len(), 3);
        assert_eq!(batch.proposed(Some(&ProposeError::Busy)), ProposalOutcome::Retry);
        assert_eq!(batch.transactions(Moment(5)).len(), 3);
        assert_eq!(batch.proposed(Some(&ProposeError::NotLeader)), ProposalOutcome::NotLeader);
        assert_eq!(batch.transactions(Moment(5)).len(), 2);
        assert_eq!(batch.proposed(None), ProposalOutcome::Committed(Vec::new()));
        assert!(batch.is_empty());
    }

    #[test]
    fn every_report_of_a_committed_batch_is_acknowledged() {
        let mut batch = Batch::default();
        batch.add(report(1));
        batch.add(report(2));
        let ProposalOutcome::Committed(report_ids) = batch.proposed(None) else { panic!("it was committed") };
        assert_eq!(report_ids.iter().map(|report_id| report_id.seq).collect::<Vec<_>>(), [1, 2]);
    }

    /// Proposes the batch until it is empty. Proposals larger than `max` bytes are refused. Returns
    /// three values: the sequence numbers of the committed reports, the nodes whose items were
    /// dropped, and the number of stored items.
    fn carry(mut batch: Batch, max: usize) -> (Vec<u64>, Vec<Option<NodeId>>, usize) {
        let (mut committed, mut dropped, mut stored) = (Vec::new(), Vec::new(), 0);
        for _ in 0..1_000 {
            if batch.is_empty() {
                return (committed, dropped, stored);
            }
            let transactions = batch.transactions(Moment(5));
            let bytes = codec::encode(&transactions).len();
            let error = (bytes > max).then_some(ProposeError::TooLarge { bytes, max });
            match batch.proposed(error.as_ref()) {
                ProposalOutcome::Committed(report_ids) => {
                    committed.extend(report_ids.into_iter().map(|report_id| report_id.seq));
                    let changes = transactions.iter().flat_map(|transaction| &transaction.changes);
                    stored += changes.map(|it| if let Change::Report(all) = it { all.len() } else { 1 }).sum::<usize>();
                }
                ProposalOutcome::Dropped(node) => dropped.push(node),
                outcome => assert_eq!(outcome, ProposalOutcome::Smaller),
            }
        }
        panic!("the batch never ends: {batch:?}");
    }

    #[test]
    fn oversized_batch_of_reports_is_split() {
        let mut batch = Batch::default();
        let huge = |write| match write {
            PendingWrite::Report { from, mut reported } => {
                reported[0].status.error = "x".repeat(10_000).into();
                let more = ObservedStatus { task: TaskId::new(2), ..reported[0].clone() };
                let small =
                    ObservedStatus { status: TaskStatus::new(TaskState::Running, Moment(1), "started"), ..more };
                PendingWrite::Report { from, reported: vec![small.clone(), reported.remove(0), small] }
            }
            write => write,
        };
        for seq in 1..=20 {
            batch.add(if seq == 7 { huge(report(seq)) } else { report(seq) });
        }
        batch.add(PendingWrite::Node {
            node: NodeId::new(9),
            status: NodeStatus::new(NodeState::Ready, &"x".repeat(10_000), ""),
            description: None,
        });
        batch.add(node(8, NodeState::Ready, true));
        let (committed, dropped, stored) = carry(batch, 1_000);
        assert_eq!(
            committed,
            (1..=20).collect::<Vec<_>>(),
            "an agent whose report is never acknowledged stops sending reports"
        );
        assert_eq!(dropped, [Some(NodeId::new(1)), Some(NodeId::new(9))]);
        assert_eq!(stored, 19 + 2 + 1);
    }
}
