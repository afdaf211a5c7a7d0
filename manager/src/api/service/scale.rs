//! The RPCs that change one number in the spec of a service: scale and restart.

use skep_proto::convert::required;
use skep_proto::model::{Mode, Service, ServiceSpec};
use skep_proto::pb;
use skep_proto::pb::service_spec::Mode as ModeMessage;

use super::control::propose_all_newest;
use super::service::{not_possible, reply};
use crate::api::service_progress::warnings;
use crate::api::{ApiError, data, lookup, rollout, validate};
use skep_manager_state::store::{CallStore, Change, State};
use skep_manager_swarm::data::overlap::new_overlap;

pub(super) async fn scale(store: &CallStore, request: &pb::ScaleServiceRequest) -> Result<pb::ServiceReply, ApiError> {
    let replicas = required(request.replicas, "scale request", "replicas")?;
    let scaled = |service: &Service| {
        let mode = match service.spec.mode {
            Mode::Replicated { .. } => ModeMessage::Replicated(pb::Replicated { replicas }),
            Mode::ReplicatedJob { max_concurrent, .. } => {
                ModeMessage::ReplicatedJob(pb::ReplicatedJob { max_concurrent, total_completions: replicas })
            }
            Mode::Global | Mode::GlobalJob => {
                return Err(not_possible("scale", service, "it is global, and only replicated services have replicas"));
            }
        };
        Ok(ServiceSpec { mode: mode.try_into()?, ..service.spec.clone() })
    };
    edit(store, &request.r#ref, scaled).await
}

pub(super) async fn restart(store: &CallStore, word: &str) -> Result<pb::ServiceReply, ApiError> {
    let forced = |service: &Service| {
        let mut spec = service.spec.clone();
        spec.task.force_update = spec.task.force_update.wrapping_add(1);
        Ok(spec)
    };
    edit(store, word, forced).await
}

/// Replaces the newest spec of a service. Does not write an equal spec, because that would start a
/// job or a failed update again.
async fn edit(
    store: &CallStore,
    word: &str,
    edited: impl Fn(&Service) -> Result<ServiceSpec, ApiError>,
) -> Result<pb::ServiceReply, ApiError> {
    let (id, differs) = {
        let state = store.read();
        let service = lookup::service(&state, word)?;
        (service.id, edited(service)? != service.spec)
    };
    let mut notices = Vec::new();
    let change = |state: &State| {
        let service = state.service(id).ok_or_else(|| lookup::not_found("service", &id))?;
        let (spec, if_version) = (Box::new(edited(service)?), service.meta.version);
        validate::service(&spec)?;
        if let Some(reason) = new_overlap(&spec, Some(&service.spec)) {
            return Err(not_possible("scale", service, &reason));
        }
        let (claims, texts) = data::admit(state, (id, &spec), None)?;
        notices = texts;
        let in_pause = rollout::scale_in_pause(service, if_version, &spec);
        let update = in_pause.unwrap_or(Change::UpdateService { service: id, if_version, spec });
        Ok([update].into_iter().chain(claims).collect())
    };
    if differs {
        propose_all_newest(store, change).await?;
    }
    let reply = reply(store, id)?;
    let state = store.read();
    let of_service = state.service(id).map(|it| warnings(&state, it)).unwrap_or_default();
    Ok(pb::ServiceReply { warnings: [notices, of_service].concat(), ..reply })
}
