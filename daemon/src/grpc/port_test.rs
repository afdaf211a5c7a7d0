//! Tests the TCP ports between this node and others.
//!
//! A node listens on its port for copies only while it expects one. Without a listener, the port
//! looks like one that a firewall rejects. So all nodes of a test listen and connect at the same time.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use skep_agent::executor::peer;
use skep_proto::pb;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

/// The time for all connections. It covers the different starts of the nodes.
pub(super) const TEST_TIME_MAX: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The node tries this many addresses, and reports further ones as blocked.
const ADDRESSES_MAX: usize = 64;

pub(super) async fn run(test: &pb::PortTest, limit: Duration) -> pb::PortTestReply {
    let addresses: Vec<Option<SocketAddr>> = test.addresses.iter().map(|text| text.parse().ok()).collect();
    let family = addresses.iter().flatten().next().map(SocketAddr::ip);
    let attempts = addresses.iter().take(ADDRESSES_MAX).map(|address| timeout(limit, connect(*address)));
    let (_, results) = tokio::join!(timeout(limit, accept(family, test.callers)), join_all(attempts));
    let mut blocked = Vec::new();
    for (index, address) in test.addresses.iter().enumerate() {
        if !matches!(results.get(index), Some(Ok(Some(_)))) {
            blocked.push(address.clone());
        }
    }
    pb::PortTestReply { is_tested: true, blocked }
}

/// Listens until all callers have connected. If it cannot listen, the callers report the port.
async fn accept(family: Option<IpAddr>, callers: u32) -> Option<()> {
    let listener = peer::listen(family?).and_then(TcpListener::from_std).ok()?;
    for _ in 0..callers {
        listener.accept().await.ok()?;
    }
    Some(())
}

/// Repeats the connection until it succeeds, because the other node may not listen yet.
async fn connect(address: Option<SocketAddr>) -> Option<SocketAddr> {
    let address = address?;
    while TcpStream::connect(address).await.is_err() {
        sleep(RETRY_DELAY).await;
    }
    Some(address)
}
