//! Chooses which connection to evict when a new one arrives and the limit is reached.
//!
//! Each connection has an owner: the node named in the client's certificate, or the client's
//! address if there is no certificate. The owner with the most connections loses its oldest
//! connection. So an attacker with many connections only evicts its own connections. Likewise, a
//! node that reconnects after a power failure evicts its own dead connections. Nodes that share an
//! address behind NAT lose no connection until the total limit is reached.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use crate::limits::{ANONYMOUS_CONNECTIONS_MAX, FILES_RESERVED, HANDSHAKES_MAX, NODE_CONNECTIONS_MAX};

/// The open connections of one kind. `O` identifies the owner of a connection. `H` is a handle that
/// closes a connection.
#[derive(Debug)]
pub struct ConnectionTable<O, H> {
    max: usize,
    max_per_owner: usize,
    count: usize,
    next: u64,
    owners: BTreeMap<O, BTreeMap<u64, H>>,
    /// All owners, sorted by their number of connections in ascending order.
    by_count: BTreeSet<(usize, O)>,
}

impl<O: Clone + Ord, H> ConnectionTable<O, H> {
    /// Creates a table for at most `max` connections, and at most `max_per_owner` connections of
    /// each owner.
    ///
    /// # Panics
    /// If a limit is zero, because a new connection could then not replace an older one.
    #[must_use]
    pub fn new(max: usize, max_per_owner: usize) -> Self {
        assert!(max > 0 && max_per_owner > 0, "a limit of no connections");
        Self { max, max_per_owner, count: 0, next: 0, owners: BTreeMap::new(), by_count: BTreeSet::new() }
    }

    /// Adds a new connection and returns its number. If a limit was already reached, also returns
    /// the evicted connection, which the caller must close.
    pub fn add(&mut self, owner: &O, connection: H) -> (u64, Option<H>) {
        let own = self.owners.get(owner).map_or(0, BTreeMap::len);
        let displaced = if own >= self.max_per_owner {
            self.end_oldest(&owner.clone())
        } else if self.count >= self.max {
            self.by_count.last().map(|(_, busiest)| busiest.clone()).and_then(|busiest| self.end_oldest(&busiest))
        } else {
            None
        };
        let number = self.next;
        self.next += 1;
        self.change(owner, |connections| connections.insert(number, connection));
        (number, displaced)
    }

    /// Removes a closed connection from the table. Does nothing if [`ConnectionTable::add`] has
    /// already evicted the connection.
    pub fn remove(&mut self, owner: &O, number: u64) {
        self.change(owner, |connections| connections.remove(&number));
    }

    fn end_oldest(&mut self, owner: &O) -> Option<H> {
        self.change(owner, |connections| connections.pop_first().map(|(_, connection)| connection))
    }

    /// Changes the connections of one owner and updates the counts.
    fn change<T>(&mut self, owner: &O, change: impl FnOnce(&mut BTreeMap<u64, H>) -> T) -> T {
        let connections = self.owners.entry(owner.clone()).or_default();
        let before = connections.len();
        let result = change(connections);
        let after = connections.len();
        if after == 0 {
            self.owners.remove(owner);
        }
        self.count = self.count + after - before;
        self.by_count.remove(&(before, owner.clone()));
        if after > 0 {
            self.by_count.insert((after, owner.clone()));
        }
        result
    }
}

/// Returns the key under which a client's connections are counted. For IPv4, this is the client's
/// address. For IPv6, this is the address's /64 prefix, because one customer can use any address in
/// that network.
#[must_use]
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

/// Maximum number of connections of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Maximum number of connections that are in the TLS handshake.
    pub handshakes: usize,
    /// Maximum number of connections whose client has no certificate.
    pub anonymous: usize,
    /// Maximum number of connections whose client has a certificate.
    pub nodes: usize,
}

impl ConnectionLimits {
    /// Derives the connection limits from the process's open file limit. If there are too few file
    /// descriptors, all connection limits are scaled down proportionally.
    #[must_use]
    pub fn within(files: u64) -> Self {
        let files = usize::try_from(files).unwrap_or(usize::MAX);
        let wanted = HANDSHAKES_MAX + ANONYMOUS_CONNECTIONS_MAX + NODE_CONNECTIONS_MAX;
        let free = files.saturating_sub(FILES_RESERVED).max(files / 2).min(wanted);
        let share = |max: usize| (max * free / wanted).max(1);
        Self {
            handshakes: share(HANDSHAKES_MAX),
            anonymous: share(ANONYMOUS_CONNECTIONS_MAX),
            nodes: share(NODE_CONNECTIONS_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn connection_flood_does_not_disconnect_other_clients() {
        let mut table = ConnectionTable::new(100, 100);
        let (worker, _) = table.add(&"worker", "worker's");
        for _ in 0..1_000 {
            let (_, displaced) = table.add(&"attacker", "attacker's");
            assert_ne!(displaced, Some("worker's"));
        }
        assert_eq!(table.count, 100);
        let (_, displaced) = table.add(&"newcomer", "newcomer's");
        assert_eq!(displaced, Some("attacker's"));
        table.remove(&"worker", worker);
        assert_eq!(table.count, 99);
    }

    #[test]
    fn client_above_its_connection_limit_loses_its_oldest_connection() {
        let mut table = ConnectionTable::new(100, 2);
        assert_eq!(table.add(&"m1", 1), (0, None));
        assert_eq!(table.add(&"m1", 2), (1, None));
        assert_eq!(table.add(&"m1", 3), (2, Some(1)));
        table.remove(&"m1", 0);
        assert_eq!(table.count, 2, "a displaced connection is already removed");
    }

    #[test]
    fn connection_limits_respect_the_open_file_limit() {
        let all = ConnectionLimits { handshakes: 2_048, anonymous: 256, nodes: 16_384 };
        assert_eq!(ConnectionLimits::within(1 << 20), all);
        assert_eq!(ConnectionLimits::within(u64::MAX), all);
        for files in [0, 16, 256, 1_024, 4_096, 20_000] {
            let ConnectionLimits { handshakes, anonymous, nodes } = ConnectionLimits::within(files);
            assert!(handshakes > 0 && anonymous > 0 && nodes > 0, "{files}");
            assert!((handshakes + anonymous + nodes) as u64 <= files.max(3), "{files}");
        }
    }

    #[test]
    fn addresses_in_one_ipv6_network_are_treated_as_one_client() {
        let of = |text: &str| network(text.parse().unwrap());
        assert_eq!(of("fd96::1:2"), of("fd96::9:9:9"));
        assert_ne!(of("fd96:0:0:1::1"), of("fd96:0:0:2::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
        assert_ne!(of("10.0.0.1"), of("10.0.0.2"));
    }

    proptest! {
        #[test]
        fn connection_count_is_correct_after_every_change(steps in prop::collection::vec((any::<bool>(), 0_u8..5, 0_u64..60), 1..200)) {
            let mut table = ConnectionTable::new(12, 5);
            let mut open: BTreeSet<(u8, u64)> = BTreeSet::new();
            for (is_new, owner, old) in steps {
                if is_new {
                    let (number, displaced) = table.add(&owner, owner);
                    if let Some(loser) = displaced {
                        let oldest = *open.iter().find(|(who, _)| *who == loser).unwrap();
                        open.remove(&oldest);
                    }
                    open.insert((owner, number));
                } else {
                    table.remove(&owner, old);
                    open.remove(&(owner, old));
                }
                prop_assert_eq!(table.count, open.len());
                prop_assert!(open.len() <= 12);
                prop_assert_eq!(table.by_count.iter().map(|(count, _)| count).sum::<usize>(), open.len());
            }
        }
    }
}
