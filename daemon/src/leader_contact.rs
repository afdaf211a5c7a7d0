//! Tracks whether this manager hears a leader. Without one, its list of tokens may be out of date.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

/// Time for which a new call waits for an election. It then fails with UNAVAILABLE.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(3);

/// Time without a leader after which open calls end too. An election must not break a build.
const OUTAGE_MAX: Duration = Duration::from_secs(10);

/// The contact of this node with a leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LeaderContact {
    Present,
    Interrupted,
    #[default]
    Lost,
}

/// Keeps `contact` up to date until the manager stops.
pub(crate) async fn track(mut leader: watch::Receiver<Option<u64>>, contact: watch::Sender<LeaderContact>) {
    while leader.wait_for(Option::is_some).await.is_ok() {
        contact.send_replace(LeaderContact::Present);
        let has_stopped = leader.wait_for(Option::is_none).await.is_err();
        contact.send_replace(LeaderContact::Interrupted);
        if has_stopped {
            return;
        }
        if timeout(OUTAGE_MAX, leader.wait_for(Option::is_some)).await.is_err() {
            contact.send_replace(LeaderContact::Lost);
        }
    }
}

/// Waits briefly for a leader.
pub(crate) async fn require(mut contact: watch::Receiver<LeaderContact>) -> Result<(), Status> {
    let found = timeout(ELECTION_TIME_MAX, contact.wait_for(|it| *it == LeaderContact::Present)).await;
    found.map(drop).map_err(|_| refusal())
}

/// Returns the answer to a token that this manager cannot check.
pub(crate) fn refusal() -> Status {
    Status::unavailable(
        "failed to check the token: this manager has no contact with a leader; use another manager, or try again later",
    )
}
