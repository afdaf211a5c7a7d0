//! Fills the fields that a gRPC client has left out with the defaults of the command line.
//!
//! In proto3, a missing number equals zero. So a number gets its default only in a spec without a
//! mode. In any other spec, zero is the client's choice.

use skep_proto::model::ContainerSpec;
use skep_proto::pb;

/// Completes the spec of a new service if it has no mode. Otherwise returns a warning if the client
/// has probably forgotten the stop grace period.
pub(super) fn complete_new(spec: &mut pb::ServiceSpec) -> Option<String> {
    let task = spec.task.as_mut()?;
    let container = task.container.as_mut()?;
    if spec.mode.is_some() {
        let warning = "stop_grace_ms is 0, so the tasks get no time to stop; the command line sets 10000";
        return (container.stop_grace_ms == 0 && task.restart.is_none()).then(|| warning.to_owned());
    }
    spec.mode = Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas: 1 }));
    if container.stop_grace_ms == 0 {
        container.stop_grace_ms = pb::ContainerSpec::from(&ContainerSpec::default()).stop_grace_ms;
    }
    for file in container.secrets.iter_mut().chain(&mut container.configs).filter(|file| file.mode == 0) {
        file.mode = 0o444;
    }
    None
}

/// Replaces the UNSPECIFIED values of ports and of the restart policy.
pub(super) fn with_choices(mut spec: pb::ServiceSpec) -> pb::ServiceSpec {
    let choose = |value: &mut i32, default: i32| *value = if *value == 0 { default } else { *value };
    for port in &mut spec.ports {
        choose(&mut port.protocol, pb::Protocol::Tcp.into());
        choose(&mut port.mode, pb::PublishMode::Ingress.into());
    }
    if let Some(restart) = spec.task.as_mut().and_then(|task| task.restart.as_mut()) {
        choose(&mut restart.condition, pb::RestartCondition::Any.into());
    }
    spec
}
