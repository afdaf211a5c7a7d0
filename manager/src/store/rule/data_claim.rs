//! Records which data each slot has used, and applies the choices of users.

use super::super::apply::ApplyContext;
use super::super::data::DataClaim;
use super::super::error::Refusal;

impl ApplyContext<'_> {
    pub(in super::super) fn set_data_claims(&mut self, claims: Vec<DataClaim>) -> Result<(), Refusal> {
        for claim in claims {
            self.state.node(claim.node).ok_or(Refusal::NoNode(claim.node))?;
            self.write_claim(claim.key(), Some(claim));
        }
        Ok(())
    }
}
