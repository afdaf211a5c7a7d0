//! Converts `depends_on`, `links` and `volumes_from` to the order in which services start and change.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::stack::find_cycle;
use skep_proto::pb;
use skep_proto::pb::DependencyCondition::{Completed, Healthy, Started};
use skep_proto::pb::service_spec::Mode;

use super::stack::Converter;
use crate::field::Fields;
use crate::remark::{Remarks, Result};

impl Converter<'_> {
    pub(super) fn dependencies(&mut self, service: &Fields<'_>) -> Result<Vec<pb::Dependency>> {
        let conditions =
            [("service_started", Started), ("service_healthy", Healthy), ("service_completed_successfully", Completed)];
        let mut all = Vec::new();
        for (key, field) in service.get("depends_on").entries()? {
            let fields = field.fields()?;
            let condition = fields.get("condition").choice(&conditions)?.unwrap_or(Started).into();
            let optional = fields.get("required").optional_flag()? == Some(false);
            if fields.get("restart").flag()? {
                self.no_effect(fields.get("restart"), "an update of one service does not restart others");
            }
            fields.finish()?;
            if !optional || self.service_keys.contains(key) {
                all.push(pb::Dependency { service: self.known_service(key, field)?, condition, optional });
            }
        }
        let mut started: Vec<String> = self.volume_sources(service)?.into_iter().map(|source| source.service).collect();
        for link in service.get("links").items()? {
            let text = link.text()?;
            started.push(self.known_service(text.split_once(':').map_or(&text, |(key, _)| key), link)?);
        }
        for service in started {
            if !all.iter().any(|dependency| dependency.service == service) {
                all.push(pb::Dependency { service, condition: Started.into(), optional: false });
            }
        }
        Ok(all)
    }

    /// Sets the restart condition of a service to `on-failure` if another service waits for it to
    /// complete (`service_completed_successfully`). With the default restart condition, the service
    /// would restart forever and never complete.
    pub(super) fn end_awaited_services(
        &mut self,
        fields: &[Fields<'_>],
        services: &mut [pb::StackService],
    ) -> Result<()> {
        let dependencies = services.iter().flat_map(|service| &service.dependencies);
        let awaited: BTreeSet<String> =
            dependencies.filter(|other| other.condition() == Completed).map(|other| other.service.clone()).collect();
        for (spec, fields) in services.iter_mut().filter_map(|service| service.spec.as_mut()).zip(fields) {
            let is_job = matches!(spec.mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)));
            let Some(restart) = spec.task.as_mut().and_then(|task| task.restart.as_mut()) else { continue };
            if awaited.contains(&spec.name) && !is_job && restart.condition() == pb::RestartCondition::Any {
                restart.set_condition(pb::RestartCondition::OnFailure);
                let chosen = fields.get("deploy").fields()?.get("restart_policy").or(fields.get("restart"));
                let message =
                    "the service restarts only after a failure, because another service waits for its completion";
                if chosen.is_set() {
                    self.remarks.notice(chosen.place, message);
                }
            }
        }
        Ok(())
    }
}

/// Rejects the condition `service_healthy` if the dependency's health check is disabled. Adds a
/// notice if the file defines no health check for the dependency.
pub(super) fn check_health_conditions(
    fields: &[Fields<'_>],
    services: &[pb::StackService],
    remarks: &mut Remarks,
) -> Result<()> {
    fn test_kind(service: &pb::StackService) -> Option<&str> {
        let container = service.spec.as_ref()?.task.as_ref()?.container.as_ref()?;
        container.health.as_ref()?.test.first().map(String::as_str)
    }
    let kinds: BTreeMap<&str, _> = services.iter().map(|service| (service.name(), test_kind(service))).collect();
    for (service, fields) in services.iter().zip(fields) {
        for other in service.dependencies.iter().filter(|other| other.condition() == Healthy) {
            let (name, field) = (&other.service, fields.get("depends_on"));
            match kinds.get(name.as_str()) {
                Some(Some("NONE")) => {
                    let advice = "enable the check, or write service_started";
                    let message = format!("waits until {name} is healthy, but its health check is disabled; {advice}");
                    return Err(field.error(message));
                }
                Some(None) => {
                    let result = "unless its image has one, it counts as healthy as soon as it runs";
                    remarks.notice(field.place, format!("{name} has no health check in this file; {result}"));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Refuses cyclic dependencies between services.
pub(super) fn check_cycles(fields: &[Fields<'_>], services: &[pb::StackService]) -> Result<()> {
    let Some(cycle) = find_cycle(services) else { return Ok(()) };
    let keys: Vec<&str> = cycle.iter().map(|position| fields[*position].own.key).collect();
    let first = &fields[cycle[0]];
    let field = first.get("depends_on").or(first.get("links")).or(first.get("volumes_from"));
    Err(field.error(format!("has a cycle: {}; remove one of these dependencies", keys.join(" -> "))))
}
