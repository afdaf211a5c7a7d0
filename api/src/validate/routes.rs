//! Checks that a service can have routes.

use prost::Message;
use skep_proto::model::ServiceSpec;
use skep_proto::model::network::network_container;

use super::{Invalid, at_most};
use crate::limits::ROUTES_BYTES_MAX;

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
