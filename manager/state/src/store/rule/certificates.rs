//! Validates and applies changes to the certificates of routes.

use skep_proto::pb::CertificateUpdate;

use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::check_version;

impl ApplyContext<'_> {
    pub(in super::super) fn set_certificates(&mut self, mut update: CertificateUpdate) -> Result<(), Refusal> {
        let table = &self.state.certificates;
        if let Some(issuers) = &mut update.issuers {
            check_version("settings of", &"certificates", table.issuers.version, issuers.version)?;
            issuers.version = self.state.index;
        }
        for record in &mut update.hosts {
            let stored = table.hosts.get(&record.host).map_or(0, |stored| stored.version);
            check_version("certificate of", &record.host, stored, record.version)?;
            record.version = self.state.index;
        }
        let table = self.write_certificates();
        table.add(update.issuers, update.hosts);
        for host in &update.removed {
            table.hosts.remove(host);
        }
        Ok(())
    }
}
