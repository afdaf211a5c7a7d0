//! Checks the settings of the edges.

use prost::Message;
use skep_api::validate::{Invalid, at_most};
use skep_proto::pb;

use skep_manager_state::limits::ROUTES_BYTES_MAX;
use skep_manager_state::store::State;
use skep_manager_swarm::requests::ApiError;

/// Checks new settings of the edges.
pub(super) fn check_settings(state: &State, settings: &pb::EdgeSettings) -> Result<(), ApiError> {
    at_most("bytes in the settings of the edge", settings.encoded_len(), ROUTES_BYTES_MAX)?;
    settings.check()?;
    if state.nodes().any(|node| settings.is_public(node)) {
        return Ok(());
    }
    let rule = "no node satisfies them; first label one with `skep node update --label-add`";
    Err(Invalid::Text { field: "the constraints of the edge", text: settings.constraints.join(", "), rule }.into())
}
