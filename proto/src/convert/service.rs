//! Converts services between messages and validated values.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::error::ConvertError;
use super::fields::{each, meta, meta_out, moment, moment_ms, required};
use crate::model::{
    Moment, NodeId, PortConfig, Revision, Service, ServiceId, ServiceSpec, Slot, TaskFailure, TaskId, UpdateState,
    UpdateStatus,
};
use crate::pb;

impl TryFrom<pb::Service> for Service {
    type Error = ConvertError;

    fn try_from(service: pb::Service) -> Result<Self, ConvertError> {
        let (id, meta) = meta(service.meta, "service")?;
        let previous = service.previous_spec.map(ServiceSpec::try_from).transpose()?;
        let spec = ServiceSpec::try_from(required(service.spec, "service", "spec")?)?;
        let ports: Vec<PortConfig> = each(service.ports)?;
        let mut revisions: BTreeMap<_, _> = service.revisions.into_iter().map(revision).collect::<Result<_, _>>()?;
        let newest = || Arc::new(Revision { task: spec.task.clone(), ports: ports.clone() });
        revisions.entry(service.spec_version).or_insert_with(newest);
        Ok(Self {
            id: ServiceId::from_bytes(&id)?,
            meta,
            spec,
            spec_version: service.spec_version,
            previous_spec: previous.map(Box::new),
            history: service.history.unwrap_or_default().try_into()?,
            last_scale: service.last_scale.map(Into::into),
            logins: Default::default(),
            ports,
            virtual_addresses: each(service.virtual_addresses)?,
            revisions,
            removing: service.removing,
            job_status: service.job_status.map(TryInto::try_into).transpose()?,
            placement_status: service.placement_status.unwrap_or_default().try_into()?,
            update_status: service.update_status.map(UpdateStatus::try_from).transpose()?,
        })
    }
}

impl From<&Service> for pb::Service {
    fn from(service: &Service) -> Self {
        Self {
            meta: meta_out(service.id.to_bytes(), &service.meta),
            spec: Some((&service.spec).into()),
            spec_version: service.spec_version,
            previous_spec: service.previous_spec.as_deref().map(Into::into),
            history: service.history.changed_at.map(|_| (&service.history).into()),
            last_scale: service.last_scale.as_ref().map(Into::into),
            ports: service.ports.iter().map(Into::into).collect(),
            virtual_addresses: service.virtual_addresses.iter().map(Into::into).collect(),
            revisions: older(service).map(revision_out).collect(),
            removing: service.removing,
            job_status: service.job_status.as_ref().map(Into::into),
            placement_status: Some((&service.placement_status).into())
                .filter(|it| *it != pb::PlacementStatus::default()),
            update_status: service.update_status.as_ref().map(Into::into),
        }
    }
}

/// Returns all revisions except the newest one. The newest revision is not written to the message,
/// because `spec` and `ports` already contain it.
fn older(service: &Service) -> impl Iterator<Item = (&u64, &Arc<Revision>)> {
    service.revisions.iter().filter(|(version, _)| **version != service.spec_version)
}

fn revision(part: pb::Revision) -> Result<(u64, Arc<Revision>), ConvertError> {
    let task = required(part.task, "revision", "task")?.try_into()?;
    Ok((part.spec_version, Arc::new(Revision { task, ports: each(part.ports)? })))
}

fn revision_out((version, revision): (&u64, &Arc<Revision>)) -> pb::Revision {
    pb::Revision {
        spec_version: *version,
        task: Some((&revision.task).into()),
        ports: revision.ports.iter().map(Into::into).collect(),
    }
}

impl TryFrom<pb::UpdateStatus> for UpdateStatus {
    type Error = ConvertError;

    fn try_from(part: pb::UpdateStatus) -> Result<Self, ConvertError> {
        let state = part.state();
        Ok(Self {
            state: match state {
                pb::UpdateState::Updating | pb::UpdateState::RollbackStarted => UpdateState::Updating,
                pb::UpdateState::Paused | pb::UpdateState::RollbackPaused => UpdateState::Paused,
                pb::UpdateState::Completed | pb::UpdateState::RollbackCompleted => UpdateState::Completed,
                pb::UpdateState::Unspecified if part.completed => UpdateState::Completed,
                pb::UpdateState::Unspecified => UpdateState::Updating,
            },
            // An unspecified `state` means that an older Skep version stored this update. Those
            // versions stored an update only if it replaced tasks.
            replaces: part.replaces || state == pb::UpdateState::Unspecified,
            started_at: Moment(part.started_at),
            completed_at: moment(part.completed_at),
            message: part.message,
            running: part.running,
            failure: part.failure.map(TaskFailure::try_from).transpose()?,
            stopped_first: part.stopped_first,
            rollback: part.rollback.map(TryInto::try_into).transpose()?,
        })
    }
}

impl From<&UpdateStatus> for pb::UpdateStatus {
    fn from(part: &UpdateStatus) -> Self {
        Self {
            completed: part.state == UpdateState::Completed,
            started_at: part.started_at.0,
            completed_at: moment_ms(part.completed_at),
            message: part.message.clone(),
            state: pb::UpdateState::from(part).into(),
            replaces: part.replaces,
            running: part.running,
            failure: part.failure.as_ref().map(Into::into),
            stopped_first: part.stopped_first,
            rollback: part.rollback.as_ref().map(Into::into),
        }
    }
}

impl From<&UpdateStatus> for pb::UpdateState {
    fn from(status: &UpdateStatus) -> Self {
        match (status.state, status.rollback.is_some()) {
            (UpdateState::Updating, false) => Self::Updating,
            (UpdateState::Paused, false) => Self::Paused,
            (UpdateState::Completed, false) => Self::Completed,
            (UpdateState::Updating, true) => Self::RollbackStarted,
            (UpdateState::Paused, true) => Self::RollbackPaused,
            (UpdateState::Completed, true) => Self::RollbackCompleted,
        }
    }
}

impl TryFrom<pb::TaskFailure> for TaskFailure {
    type Error = ConvertError;

    fn try_from(part: pb::TaskFailure) -> Result<Self, ConvertError> {
        let node = if part.node.is_empty() { None } else { Some(NodeId::from_bytes(&part.node)?) };
        let slot = match (part.slot, node) {
            (0, Some(node)) => Slot::Node(node),
            (0, None) => return Err(ConvertError::Missing { message: "task failure", field: "slot" }),
            (number, _) => Slot::Replica(number),
        };
        Ok(Self { task: TaskId::from_bytes(&part.task)?, slot, node, reason: part.reason })
    }
}

impl From<&TaskFailure> for pb::TaskFailure {
    fn from(part: &TaskFailure) -> Self {
        let (slot, node) = match part.slot {
            Slot::Replica(number) => (number, part.node),
            Slot::Node(node) => (0, Some(node)),
        };
        let node = node.map(NodeId::to_bytes).unwrap_or_default();
        Self { task: part.task.to_bytes(), slot, node, reason: part.reason.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{ContainerSpec, MinAvailable, Mode, Protocol, PublishMode, ServiceName, TaskSpec, UpdateConfig};

    fn service() -> Service {
        let task = TaskSpec {
            container: ContainerSpec { image: "web:1".into(), ..ContainerSpec::default() },
            on_disconnect: crate::model::OnDisconnect::StopAfter(std::time::Duration::from_secs(30)),
            ..TaskSpec::default()
        };
        let port = PortConfig::new(Protocol::Tcp, 80, 8080, PublishMode::Ingress);
        let spec = ServiceSpec {
            name: ServiceName::new("web").unwrap(),
            labels: BTreeMap::from([("a".into(), "b".into())]),
            task: task.clone().into(),
            mode: Mode::Replicated { replicas: 3 },
            job: crate::model::JobSettings::default(),
            ports: vec![port],
            endpoint_mode: Default::default(),
            update: UpdateConfig::default(),
            rollback: UpdateConfig::default(),
            autoscale: None,
            routes: Vec::new(),
            min_available: MinAvailable::Percent(50),
        };
        Service {
            id: ServiceId::new(5),
            meta: crate::model::Meta { version: 3, created_at: Moment(1), updated_at: Moment(2) },
            previous_spec: Some(Box::new(spec.clone())),
            history: crate::model::SpecHistory::default(),
            last_scale: None,
            logins: Default::default(),
            spec,
            spec_version: 2,
            ports: vec![port],
            revisions: BTreeMap::from([(2, Arc::new(Revision { task: task.into(), ports: vec![port] }))]),
            virtual_addresses: Vec::new(),
            removing: false,
            job_status: None,
            placement_status: crate::model::PlacementStatus::default(),
            update_status: None,
        }
    }

    #[test]
    fn service_survives_a_round_trip_through_protobuf() {
        assert_eq!(Service::try_from(pb::Service::from(&service())), Ok(service()));
    }

    #[test]
    fn update_status_survives_a_round_trip_through_protobuf() {
        let failure = TaskFailure { task: TaskId::new(7), slot: Slot::Replica(2), node: None, reason: "exit 1".into() };
        let global = TaskFailure { slot: Slot::Node(NodeId::new(3)), node: Some(NodeId::new(3)), ..failure.clone() };
        for failure in [None, Some(failure), Some(global)] {
            let status = UpdateStatus {
                state: if failure.is_some() { UpdateState::Paused } else { UpdateState::Completed },
                completed_at: Some(Moment(9)),
                rollback: failure.clone().map(|cause| crate::model::Rollback { from: 3, to: 2, cause: Some(cause) }),
                failure,
                ..UpdateStatus::begun(true, 3, Moment(8))
            };
            assert_eq!(UpdateStatus::try_from(pb::UpdateStatus::from(&status)), Ok(status));
        }
    }

    #[test]
    fn update_status_from_an_older_skep_version_can_be_read() {
        for (completed, state) in [(true, UpdateState::Completed), (false, UpdateState::Updating)] {
            let old = pb::UpdateStatus { completed, started_at: 1, ..pb::UpdateStatus::default() };
            let read = UpdateStatus::try_from(old).unwrap();
            assert_eq!((read.state, read.replaces), (state, true));
        }
    }

    #[test]
    fn encoded_service_contains_the_current_revision_only_once() {
        let mut service = service();
        assert!(pb::Service::from(&service).revisions.is_empty());
        let mut older = Revision::clone(service.current());
        older.task.container.image = "web:0".into();
        service.revisions.insert(1, Arc::new(older));
        let wire = pb::Service::from(&service);
        assert_eq!(wire.revisions.iter().map(|it| it.spec_version).collect::<Vec<_>>(), [1]);
        assert_eq!(Service::try_from(wire), Ok(service));
    }

    #[test]
    fn service_spec_with_a_number_out_of_range_is_refused() {
        let mut wire = pb::ServiceSpec::from(&service().spec);
        wire.mode = Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas: u32::MAX }));
        let error = ServiceSpec::try_from(wire).unwrap_err().to_string();
        assert_eq!(error, "use 4294967295 as the number of replicas: it must be between 0 and 1000000");
        let mut wire = pb::ServiceSpec::from(&service().spec);
        wire.ports[0].target = 65_536;
        assert!(ServiceSpec::try_from(wire).is_err());
    }
}
