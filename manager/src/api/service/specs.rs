//! Completes the specs in requests with defaults, and with the rules of time zones.

use skep_manager_state::store::State;
use skep_manager_swarm::data::covering_volumes;
use skep_proto::convert::ConvertError;
use skep_proto::model::Service;
use skep_proto::model::exposure::OPEN_PORTS_LABEL;
use skep_proto::model::{PortConfig, ServiceSpec};
use skep_proto::pb::{self, Zeros};

use crate::api::{ApiError, defaults};
use skep_manager_platform::follow::deploys;
use skep_manager_state::store::{CallStore, StoreView};
use skep_manager_swarm::requests::confine;

/// The warnings about the services of a stack, each with the name of its service.
pub(super) struct SpecWarnings(Vec<(String, String)>);

impl SpecWarnings {
    /// Adds the warnings to the notices of a plan.
    pub(super) fn add_to(self, mut plan: pb::StackPlan) -> pb::StackPlan {
        for (name, text) in self.0 {
            if let Some(step) = plan.steps.iter_mut().find(|step| step.kind == "service" && step.name == name) {
                let separator = if step.notice.is_empty() { "" } else { "; " };
                step.notice += &format!("{separator}in service {name}, {text}");
            }
        }
        plan
    }
}

/// Completes the specs of a deploy. A complete spec comes from a Compose file, whose zeros are meant.
pub(super) fn complete_stack(
    store: &CallStore,
    request: &mut pb::DeployStackRequest,
) -> Result<SpecWarnings, ApiError> {
    let author = store.author();
    deploys::restrict(&store.read(), &author, request);
    let asked = request.zeros();
    let mut warnings = Vec::from_iter(deploys::warning(&store.read(), &author, request));
    let Some(stack) = &mut request.spec else { return Ok(SpecWarnings(warnings)) };
    let rights = store.caller_rights();
    for spec in stack.services.iter_mut().flat_map(|it| &mut it.spec) {
        let zeros = if asked == Zeros::Unspecified && spec.is_complete() { Zeros::Literal } else { asked };
        let mut texts = complete_update(store, spec, zeros)?;
        texts.extend(confine::mark(&store.read(), rights, Some(&stack.name), spec)?);
        warnings.extend(texts.into_iter().map(|text| (spec.name.clone(), text)));
    }
    deploys::add_login(&store.read(), &author, stack)?;
    Ok(SpecWarnings(warnings))
}

/// Writes or removes the mark of a confined service, outside of a deploy. Returns a warning.
pub(super) fn confine(
    store: &CallStore,
    spec: Option<&mut pb::ServiceSpec>,
    is_new: bool,
) -> Result<Option<String>, ApiError> {
    let rights = store.caller_rights();
    let Some(spec) = spec.filter(|spec| !is_new || confine::may_mark(rights, spec)) else { return Ok(None) };
    Ok(confine::mark(&store.read(), rights, None, spec)?)
}

/// Makes the inner ports of a spec private, outside of a deploy. Returns a warning for each one that closes now.
pub(super) fn close_inner_ports(spec: &mut ServiceSpec, live: Option<&ServiceSpec>) -> Vec<String> {
    let closed = spec.close_inner_ports(live);
    let warning = |port: &PortConfig| {
        let (target, name, command) = (port.target, &spec.name, spec.clients_command(port, "all"));
        format!(
            "port {target} of service {name} admits only the nodes and private networks; `{command}` opens it to all"
        )
    };
    closed.iter().map(warning).collect()
}

/// Returns the warnings for an update by `docker stack deploy`. It prints none for a new service, and waits for no task.
pub(super) fn docker_deploy_warnings(state: &State, live: &Service, spec: &ServiceSpec) -> Vec<String> {
    let stays_closed = |port: &&PortConfig| live.spec_version == 1 && port.is_private && spec.is_inner_port(port);
    let mut warnings = Vec::from_iter(spec.ports.iter().filter(stays_closed).map(|PortConfig { target, .. }| {
        format!(
            "port {target} of service {} admits only the nodes and private networks; `{OPEN_PORTS_LABEL}: \"{target}\"` in \
             `deploy.labels` opens it to all",
            spec.name
        )
    }));
    let (old, new) = (&live.spec.task.container, &spec.task.container);
    if (&old.image, &old.image_digest) != (&new.image, &new.image_digest) && old.mounts == new.mounts {
        warnings.extend(covering_volumes(state, live).iter().filter_map(|it| it.old_files().or_else(|| it.notice())));
    }
    warnings
}

/// Completes a spec that replaces the spec of the service with its name, and returns the warnings.
pub(super) fn complete_update(
    store: &StoreView,
    spec: &mut pb::ServiceSpec,
    zeros: Zeros,
) -> Result<Vec<String>, ApiError> {
    let stored = store.read().service_by_name(&spec.name).map(|service| pb::ServiceSpec::from(&service.spec));
    complete(spec, stored, zeros)
}

/// Completes a spec, and returns the warnings. `stored` is the spec that it replaces.
pub(super) fn complete(
    spec: &mut pb::ServiceSpec,
    stored: Option<pb::ServiceSpec>,
    zeros: Zeros,
) -> Result<Vec<String>, ApiError> {
    spec.complete_routes()?;
    if let Some(schedule) = spec.job.as_mut().and_then(|job| job.schedule.as_mut()) {
        let old = stored.as_ref().and_then(|it| it.job.as_ref()?.schedule.as_ref());
        set_zone_rule(schedule, old, zeros == Zeros::Literal)?;
    }
    Ok(defaults::complete(spec, stored, zeros))
}

/// Looks up the rule of a time zone if it is missing, or may belong to another zone. The command line
/// sends a literal spec with the right rule, so managers need no time zone database for it.
fn set_zone_rule(
    schedule: &mut pb::Schedule,
    old: Option<&pb::Schedule>,
    is_literal: bool,
) -> Result<(), ConvertError> {
    let pb::Schedule { timezone: name, timezone_rule: rule, .. } = schedule;
    let is_missing = rule.is_empty() && !name.is_empty();
    let is_stale = old.is_some_and(|old| old.timezone != *name && old.timezone_rule == *rule);
    let may_be_copied = old.is_none() && !is_literal && !name.is_empty();
    if !(is_missing || is_stale || may_be_copied) {
        return Ok(());
    }
    // A name without a dot cannot leave the time zone database.
    let wanted = Some(if name.is_empty() { "UTC" } else { name.as_str() }).filter(|name| !name.contains('.'));
    if let Some(zone) = wanted.and_then(|name| skep_proto::sys::time_zone(name).ok()) {
        zone.name().clone_into(name);
        zone.rule().clone_into(rule);
    } else if is_missing || (is_stale && !is_literal) {
        let rule = "give a name such as Europe/Berlin, and install tzdata on the managers or send timezone_rule";
        return Err(ConvertError::Form { field: "the time zone", value: format!("{name:.64}"), rule });
    }
    Ok(())
}
