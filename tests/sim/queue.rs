//! The queue of future events, ordered by time. The seed decides the order of simultaneous events.

use std::collections::BTreeMap;

use skep_manager::raft::testing::RaftPacket;
use skep_manager::store::{ProposeError, TransactionResult};
use skep_proto::model::TaskId;

use super::manager::TermId;
use super::rng::SimRng;
use super::time::Micros;

/// Number of a connection between an agent and a manager.
pub(crate) type ConnId = u64;

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Agent,
    Manager,
}

/// The part of a manager that receives the result of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProposalOwner {
    Orchestrator,
    Scheduler,
    Allocator,
    Autoscaler,
    Stacks,
    /// The loop that advances the moves of volumes, and the reports of nodes on these moves.
    VolumeMoves,
    /// The loop for backups, and the restores of the operator, which take turns with it.
    Backups,
    /// The report of a node on a backup job, or a cancellation.
    BackupCall,
    /// The dispatcher's loop that commits task reports and node states.
    BatchWriter,
    /// A change that the user has requested, with the number of the API call.
    UserChange(u64),
    /// The read barrier for an API call of the user, with the number of the call.
    UserRead(u64),
    /// The read barrier before a node's stream is accepted or refused.
    Admission(ConnId),
    /// The read barrier that confirms heartbeats of agents.
    HeartbeatConfirmation,
    /// The loop that adds managers to the Raft group and removes them.
    Membership,
    /// The loop that raises the feature level.
    FeatureLevel,
    /// A manager that joins the group.
    Join,
    /// The read barrier for a membership query, in which a manager asks whether it was removed.
    /// Fields: index and incarnation of the asking manager.
    MembershipQuery(usize, u32),
}

impl ProposalOwner {
    /// Returns whether the owner is a loop of the leader. The proposals of such a loop are valid
    /// only in the term in which the loop runs.
    pub(crate) fn is_loop(self) -> bool {
        !matches!(
            self,
            Self::UserChange(_) | Self::UserRead(_) | Self::Admission(_) | Self::Join | Self::MembershipQuery(..)
        )
    }
}

/// A loop that runs only on the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaderLoop {
    Orchestrator,
    Scheduler,
    Allocator,
    Autoscaler,
    Stacks,
    NodeMonitor,
    /// The dispatcher's loop that commits task reports and node states.
    BatchWriter,
    Membership,
    FeatureLevel,
}

/// The result of a proposal.
pub(crate) type ProposalResult = Result<Vec<TransactionResult>, ProposeError>;

/// An event of the simulation. Agents and managers are identified by their index. A process also
/// has an incarnation number, which grows with each restart. Events for an earlier incarnation are
/// ignored.
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// A timer of an agent fires. Fields: agent, incarnation.
    AgentTimer(usize, u32),
    /// An agent has finished a write of its task list. Fields: agent, incarnation.
    TaskListWritten(usize, u32),
    /// An executor has finished a step. Fields: agent, incarnation, number of the step.
    StepFinished(usize, u32, u64),
    /// An agent learns that the program of a task has exited. Fields: agent, incarnation, task.
    ExitReported(usize, u32, TaskId),
    /// The program of a task exits by itself. Fields: agent, task.
    ProgramExit(usize, TaskId),
    /// An agent asks for new versions of a task's secrets and configs. Fields: agent, task.
    FollowFiles(usize, TaskId),
    /// The next packet of a connection arrives at the given side.
    PacketArrived(ConnId, Side),
    /// One side of a connection notices that the connection is broken.
    ConnectionLost(ConnId, Side),
    /// A loop of the leader runs. Fields: manager, term, loop.
    RunLoop(usize, u64, LeaderLoop),
    /// A dispatcher session processes its messages.
    RunSession(ConnId),
    /// The shim of a container checks its watchdog. Fields: agent, task.
    CheckWatchdog(usize, TaskId),
    /// The result of a proposal reaches its owner. The first field is the manager's incarnation.
    ProposalFinished(u32, TermId, ProposalOwner, ProposalResult),
    /// The Raft clock of a manager ticks. Fields: manager, incarnation.
    RaftTick(usize, u32),
    /// The Raft thread of a manager processes its waiting inputs. Fields: manager, incarnation.
    RaftRound(usize, u32),
    /// A Raft message reaches its receiver. The second field is the incarnation of the sender.
    RaftPacketArrived(Box<RaftPacket>, u32),
    /// A manager notices that the stream from another manager has ended. Fields: receiver, sender,
    /// incarnation of the sender.
    StreamEnded(usize, usize, u32),
    /// The disk of a manager accepts writes again. Fields: manager, incarnation.
    DiskRecovered(usize, u32),
    /// A manager learns from its Raft thread who the leader is. Fields: manager, incarnation.
    LeadershipChanged(usize, u32),
    /// A node starts or ends its manager, as its stored role requires. Field: agent.
    ApplyRole(usize),
    /// A manager that is not a member of the Raft group asks to join. Field: manager.
    RequestJoin(usize),
    /// A join request reaches a manager. Fields: receiver, joining manager, number of redirects.
    JoinRequest(usize, usize, u32),
    /// A manager checks whether it has had no leader for a long time. Fields: manager, incarnation.
    CheckMembership(usize, u32),
    /// A manager asks another one whether it was removed from the group. Fields: receiver, asking
    /// manager, incarnation of the asking manager.
    MembershipQuery(usize, usize, u32),
    /// The leader hands over leadership to another manager. Field: number of remaining transfers.
    TransferLeadership(u32),
    /// The user sends the next request.
    NextUserRequest,
    /// An API call reaches a manager. Fields: manager, number of the call, number of redirects.
    CallArrived(usize, u64, u32),
    /// Databases write rows, and moves of volumes advance.
    DataTick,
    /// The next fault is injected.
    NextFault,
    /// The daemon of an agent starts.
    StartAgent(usize),
    /// A manager starts.
    StartManager(usize),
    /// The operator upgrades the next manager.
    NextUpgrade,
    /// The operator installs the new version on a manager.
    InstallNewVersion(usize),
    /// The stream of an agent has timed out while waiting for the election of a leader. The first
    /// field is the manager.
    ElectionWaitOver(usize, ConnId),
    /// The simulation checks whether the cluster has converged.
    CheckConvergence,
}

/// The events that have not happened yet.
#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    events: BTreeMap<(Micros, u64, u64), SimEvent>,
    count: u64,
}

impl EventQueue {
    pub(crate) fn push(&mut self, at: Micros, rng: &mut SimRng, event: SimEvent) {
        self.count += 1;
        self.events.insert((at, rng.below(1 << 16), self.count), event);
    }

    pub(crate) fn pop(&mut self) -> Option<(Micros, SimEvent)> {
        self.events.pop_first().map(|((at, ..), event)| (at, event))
    }
}
