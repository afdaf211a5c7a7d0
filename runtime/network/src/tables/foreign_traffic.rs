//! Restricts the traffic between interfaces that do not belong to Skep.

use super::Table;
use crate::NetworkError;
use crate::forwarding::ForeignTraffic;

impl Table {
    /// Sets the allowed IPv4 and IPv6 traffic between non-Skep interfaces. `None` means no
    /// restriction. The change takes effect at the next repair.
    pub(crate) fn restrict_forwarding(&mut self, [ipv4, ipv6]: [Option<ForeignTraffic>; 2]) {
        if (&ipv4, &ipv6) != (&self.foreign, &self.foreign_ipv6) {
            (self.foreign, self.foreign_ipv6) = (ipv4, ipv6);
            self.update_chains();
        }
    }

    /// Returns whether the kernel has the IPv4 table.
    pub(crate) fn exists(&mut self) -> Result<bool, NetworkError> {
        Ok(self.read()?.iter().any(|chain| chain.table == self.name))
    }
}
