//! Checks that a service can have routes, and the settings of the edges.

use prost::Message;
use skep_proto::model::ServiceSpec;
use skep_proto::model::network::network_container;
use skep_proto::pb;

use super::{Invalid, at_most};
use crate::api::ApiError;
use crate::limits::ROUTES_BYTES_MAX;
use crate::store::State;

pub(super) fn check(spec: &ServiceSpec) -> Result<(), Invalid> {
    let Some(first) = spec.routes.first() else { return Ok(()) };
    let refuse = |rule| Err(Invalid::Text { field: "a route", text: first.key(), rule });
    let networks = &spec.task.networks;
    if spec.mode.is_job() {
        return refuse("a job cannot have one; give it to a service that keeps running");
    }
    if network_container(networks).is_some() || networks.iter().any(|it| it.network == "none") {
        return refuse("the tasks have no network of their own; connect the service to one");
    }
    at_most("bytes of routes in one service", spec.routes.iter().map(Message::encoded_len).sum(), ROUTES_BYTES_MAX)
}

/// Checks new settings of the edges.
pub(crate) fn settings(state: &State, settings: &pb::EdgeSettings) -> Result<(), ApiError> {
    at_most("bytes in the settings of the edge", settings.encoded_len(), ROUTES_BYTES_MAX)?;
    settings.check()?;
    if state.nodes().any(|node| settings.is_public(node)) {
        return Ok(());
    }
    let rule = "no node satisfies them; first label one with `skep node update --label-add`";
    Err(Invalid::Text { field: "the constraints of the edge", text: settings.constraints.join(", "), rule }.into())
}
