//! Keeps a connection to the leader for the calls of tasks.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use skep_agent::AgentView;
use skep_agent::client::{Connect, ConnectError, TlsConnect};
use skep_agent::identity::Identity;
use tokio::sync::watch;
use tonic::transport::Channel;

/// Delay after a failed attempt to connect.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Publishes a new channel whenever the agent has another manager or certificate. Returns when the
/// agent has ended.
pub(super) async fn stay_connected(mut agent: watch::Receiver<AgentView>, leader: &watch::Sender<Option<Channel>>) {
    loop {
        let AgentView { manager, identity, .. } = agent.borrow().clone();
        let is_other = |view: &AgentView| view.manager != manager || !Arc::ptr_eq(&view.identity, &identity);
        let has_ended = tokio::select! {
            changed = agent.wait_for(is_other) => changed.is_err(),
            never = publish(manager.as_deref(), &identity, leader) => match never {},
        };
        leader.send_if_modified(|channel| channel.take().is_some());
        if has_ended {
            return;
        }
    }
}

async fn publish(address: Option<&str>, identity: &Identity, leader: &watch::Sender<Option<Channel>>) -> Infallible {
    while let Some(address) = address {
        match connect(address, identity).await {
            Ok(channel) => {
                leader.send_replace(Some(channel));
                break;
            }
            Err(error) => tracing::debug!(address, %error, "the API sockets do not reach the leader; will try again"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    std::future::pending().await
}

async fn connect(address: &str, identity: &Identity) -> Result<Channel, ConnectError> {
    TlsConnect::new(identity)?.connect(address).await
}
