//! Rate-limits TLS handshakes from an address that makes many connections without a certificate.
//!
//! A handshake is the most expensive work that a client without a certificate can cause. The
//! manager cannot reject such a client in advance, because clients send their certificate only at
//! the end of the handshake. So the manager counts the handshakes that ended without a certificate,
//! and delays later handshakes from the same address.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::limits::{HANDSHAKE_DELAY_MAX, HANDSHAKE_PRICE};
use crate::rate_limit::RateLimit;
use crate::sys::Clock;

/// The rate limit on handshakes. All connections share it.
#[derive(Clone, Debug)]
pub struct HandshakeLimit {
    addresses: Arc<Mutex<RateLimit<IpAddr>>>,
    clock: Clock,
}

impl Default for HandshakeLimit {
    fn default() -> Self {
        Self { addresses: Arc::default(), clock: Clock::start() }
    }
}

impl HandshakeLimit {
    /// Returns how long a new handshake of this address must wait.
    #[must_use]
    pub fn delay(&self, address: IpAddr) -> Duration {
        self.addresses.lock().delay(&address, self.clock.now())
    }

    /// Counts a handshake that has failed, or whose client has no certificate.
    pub fn charge(&self, address: IpAddr) {
        self.addresses.lock().charge(address, self.clock.now(), HANDSHAKE_PRICE, HANDSHAKE_DELAY_MAX);
    }

    /// Resets an address's rate limit after a node has connected from that address with a
    /// certificate. A joining machine first connects without a certificate, and then with its new
    /// certificate. So each join resets the limit, and thousands of machines behind one NAT address
    /// can join without a delay.
    pub fn clear(&self, address: IpAddr) {
        self.addresses.lock().clear(&address);
    }
}
