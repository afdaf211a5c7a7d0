//! Reports the progress of a service, and the warnings about its spec.

use skep_manager_platform::sleep::SleepRules;
use skep_proto::model::Service;

use skep_manager_state::store::State;
pub use skep_manager_swarm::requests::service_progress::*;

/// Returns all warnings for an existing service.
#[must_use]
pub fn warnings(state: &State, service: &Service) -> Vec<String> {
    let mut all = service_warnings(state, service);
    all.extend(skep_manager_platform::backups::shortening_notices(state, service));
    all.extend(state.sleep_warning(&service.spec));
    all
}
