//! Reports the progress of a service, and the warnings about its spec.

use skep_proto::model::Service;

pub use crate::requests::service_progress::*;
use crate::store::State;

/// Returns all warnings for an existing service.
#[must_use]
pub fn warnings(state: &State, service: &Service) -> Vec<String> {
    let mut all = service_warnings(state, service);
    all.extend(crate::backups::shortening_notices(state, service));
    all.extend(state.sleep_warning(&service.spec));
    all
}
