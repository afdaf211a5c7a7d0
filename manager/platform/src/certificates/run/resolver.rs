//! Asks the leader's resolvers for the zone of a wildcard, as a CA asks its own.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures_util::future::join_all;
use skep_proto::pb::ChallengeZone;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::certificates::attempts::NameCheck;
use crate::certificates::delegation::{self, ZoneAnswer};
use crate::client::WebAccess;
use crate::routes::EdgeAccess;
use skep_manager_state::store::Store;

/// A lookup that takes longer has failed.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(5);

/// Further resolvers are not asked, as in the C library.
const RESOLVERS_MAX: usize = 3;

/// Returns how far the challenge of `wildcard` leads to nodes that have the TXT value `value`.
#[expect(clippy::disallowed_methods, reason = "driver: each check needs a new name")]
pub(super) async fn check_zone(store: &Store, wildcard: &str, value: &str) -> NameCheck {
    let zone = ChallengeZone::of(wildcard);
    let (number, id, ..) = uuid::Uuid::new_v4().as_fields();
    let name = format!("{number:08x}.{}", zone.name);
    let settings = tokio::fs::read_to_string("/etc/resolv.conf").await.unwrap_or_default();
    let listed = settings.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    let mut resolvers: Vec<IpAddr> = listed.filter_map(|word| word.parse().ok()).take(RESOLVERS_MAX).collect();
    if resolvers.is_empty() {
        resolvers.push(Ipv4Addr::LOCALHOST.into());
    }
    let questions: Vec<_> = resolvers.iter().map(|it| timeout(LOOKUP_TIME_MAX, ask(*it, id, &name, value))).collect();
    let answer = join_all(questions).await.into_iter().flatten().flatten().max().unwrap_or(ZoneAnswer::Silent);
    let host = match answer {
        ZoneAnswer::Own => return delegation::explain(wildcard, answer, &[], None),
        // A question for the server itself could leave a negative answer in the cache.
        ZoneAnswer::Foreign => wildcard.replacen('*', &format!("skep-{number:08x}"), 1),
        ZoneAnswer::Silent => zone.server,
    };
    let lookup = store.web().await.look_up(&host);
    let addresses = timeout(LOOKUP_TIME_MAX, lookup).await.ok().and_then(Result::ok).unwrap_or_default();
    let reports = store.edges().reports.borrow().clone();
    delegation::explain(wildcard, answer, &addresses, delegation::node_fault(&store.read(), &reports))
}

async fn ask(resolver: IpAddr, id: u16, name: &str, value: &str) -> io::Result<ZoneAnswer> {
    let any: IpAddr = if resolver.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect((resolver, 53)).await?;
    socket.send(&delegation::query(id, name).ok_or(io::ErrorKind::InvalidInput)?).await?;
    let mut reply = [0; 512];
    let length = socket.recv(&mut reply).await?;
    Ok(delegation::read_reply(&reply[..length], id, value))
}
