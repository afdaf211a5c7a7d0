//! Looks up the addresses of servers.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::connector::RegistryConnectError;

/// Timeout for one lookup. The C library waits 5 seconds for each silent name server before it asks
/// the next one, and does so for each search domain. So the timeout must allow many such waits.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(60);

/// How long further connections use the result of a lookup. Otherwise, each layer would wait for a
/// silent name server again.
const REUSE_TIME: Duration = Duration::from_secs(60);

/// The addresses that one pull or push has looked up, by host name.
#[derive(Debug, Default)]
pub(in crate::registry) struct KnownAddresses(Mutex<BTreeMap<String, (Instant, Vec<SocketAddr>)>>);

impl KnownAddresses {
    /// Returns the result of the last successful lookup. Empty if there was none.
    pub(super) fn last(&self, host: &str) -> Vec<SocketAddr> {
        self.0.lock().get(host).map(|(_, addresses)| addresses.clone()).unwrap_or_default()
    }

    /// Returns all addresses of `host`, each with `port`.
    pub(in crate::registry) async fn look_up(
        &self,
        host: &str,
        port: u16,
    ) -> Result<Vec<SocketAddr>, RegistryConnectError> {
        let ask = async { Ok(tokio::net::lookup_host((host, port)).await?.collect()) };
        let mut addresses = self.reuse_or(host, ask).await?;
        addresses.iter_mut().for_each(|address| address.set_port(port));
        Ok(addresses)
    }

    async fn reuse_or(
        &self,
        host: &str,
        ask: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    ) -> Result<Vec<SocketAddr>, RegistryConnectError> {
        if self.0.lock().get(host).is_none_or(|(time, _)| time.elapsed() > REUSE_TIME) {
            let found = timeout(LOOKUP_TIME_MAX, ask).await.map_err(|_| RegistryConnectError::LookupTime)?;
            self.0.lock().insert(host.to_owned(), (Instant::now(), found.map_err(RegistryConnectError::Lookup)?));
        }
        Ok(self.last(host))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lookup_outlasts_silent_name_servers_and_is_reused() {
        let (known, address) = (KnownAddresses::default(), SocketAddr::from(([192, 0, 2, 1], 443)));
        // Two silent name servers, for each of three search domains.
        let slow = async {
            tokio::time::sleep(Duration::from_secs(31)).await;
            Ok(vec![address])
        };
        assert_eq!(known.reuse_or("reg", slow).await.unwrap(), [address]);
        assert_eq!(known.reuse_or("reg", std::future::pending()).await.unwrap(), [address]);
        tokio::time::advance(REUSE_TIME * 2).await;
        assert_matches!(known.reuse_or("reg", std::future::pending()).await, Err(RegistryConnectError::LookupTime));
    }
}
