//! The actions that the state machine of a node requests from its driver.

use std::time::Duration;

use skep_proto::convert::ConvertError;
use skep_proto::model::{ClusterEpoch, TaskId};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;

use crate::order::TaskOrder;

/// An action for the driver.
#[derive(Debug)]
pub enum NodeEffect {
    /// Connect to this address and send the hello message.
    Connect(String, Box<pb::Hello>),
    /// Send a message if there is a stream.
    Send(ToManager),
    /// Store the time of the last confirmed contact with a leader, as a duration since the
    /// machine's boot. The driver must do this before it executes the next effects, because the
    /// watchdogs of containers read this time.
    StoreContact(Duration),
    /// Give the connection to the executor, because a session has begun.
    SessionOpened,
    /// Store the epoch of the cluster.
    StoreEpoch(ClusterEpoch),
    /// Store the addresses of the managers.
    StoreManagers(Vec<String>),
    /// Close the stream.
    Disconnect,
    /// Stop sending, and wait until the manager closes the stream.
    FinishStream,
    /// The cluster has removed this node.
    Removed,
    /// Apply the managers' policy for the node's certificate: the role, the trusted roots, and
    /// whether the certificate must be renewed.
    ApplyPolicy(pb::CertificatePolicy),
    /// A manager refused a part of a report. The string says why.
    ReportRefused(String),
    /// Apply a page of changes to the overlay networks and ingress ports. The driver must do this
    /// before it executes the next effects, because those effects may need the networks.
    UpdateNetworks(pb::NetworkUpdate),
    /// A message with assignments is invalid.
    InvalidAssignments(ConvertError),
    /// Fetch the image and create the container of a task.
    Prepare(TaskOrder),
    /// Cancel a task's prepare or start step if it is waiting, for example for an image download.
    CancelStep(TaskId),
    /// Start a task.
    Start(TaskId),
    /// Wait for the end of a task, then pass the result to
    /// [`NodeMachine::step`](super::NodeMachine::step).
    Wait(TaskId),
    /// Stop a task, and kill it after this grace period.
    Stop(TaskId, Duration),
    /// Remove the container of a task.
    Remove(TaskId),
}
