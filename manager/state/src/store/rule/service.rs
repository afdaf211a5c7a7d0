//! Validates and applies changes to services, with their revisions, names and ports.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::stack::stack_of;
use skep_proto::model::{
    JobStatus, Mode, PlacementStatus, PortConfig, Protocol, PublishMode, Revision, Service, ServiceId, ServiceSpec,
    UpdateState, UpdateStatus,
};

use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::super::migrate::OldRule;
use super::super::port::{fixed_host_ports, ingress_ports, resolve_ports};
use super::check_version;

impl ApplyContext<'_> {
    pub(in super::super) fn create_service(&mut self, id: ServiceId, mut spec: ServiceSpec) -> Result<(), Refusal> {
        if self.state.service(id).is_some() {
            return Err(Refusal::Exists(format!("service {id}")));
        }
        self.admit_container(&mut spec, None)?;
        let ports = resolve_ports(&spec.ports, &[]);
        let revision = Revision { task: spec.task.clone(), ports: ports.clone() };
        let update_status = self.first_update_status(&spec);
        let mut service = Service {
            id,
            meta: self.new_meta(None),
            job_status: JobStatus::of_new_service(&spec, self.at),
            placement_status: PlacementStatus::default(),
            spec,
            spec_version: 1,
            previous_spec: None,
            history: Default::default(),
            last_scale: None,
            logins: Default::default(),
            ports,
            virtual_addresses: Vec::new(),
            revisions: BTreeMap::from([(1, Arc::new(revision))]),
            removing: false,
            update_status,
        };
        self.check_name_is_free(&service)?;
        self.check_ports_are_free(&service)?;
        self.check_routes(&service, None)?;
        self.connect_service(&mut service)?;
        self.write_service(id, Some(service));
        Ok(())
    }

    /// Returns the initial update status of a new service, which is usually `None`. For a service
    /// with zero replicas, the status is `Completed`, because there is no task to monitor. The
    /// orchestrator then does not need to write that status later. This shortcut does not apply to
    /// services with ports or in a stack, because they may have to wait.
    fn first_update_status(&self, spec: &ServiceSpec) -> Option<UpdateStatus> {
        let may_wait = !spec.ports.is_empty() || stack_of(&spec.labels).is_some();
        let is_complete = spec.mode == Mode::Replicated { replicas: 0 } && !may_wait;
        (is_complete && !self.state.follows(OldRule::PlainUpdateStatus)).then(|| UpdateStatus {
            state: UpdateState::Completed,
            completed_at: Some(self.at),
            message: "update completed".to_owned(),
            ..UpdateStatus::begun(false, 0, self.at)
        })
    }

    pub(in super::super) fn update_service(
        &mut self,
        id: ServiceId,
        was: u64,
        mut spec: ServiceSpec,
    ) -> Result<(), Refusal> {
        self.updated_later.remove(&id);
        let before = self.service(id, was)?;
        check_immutable_fields(&before.spec, &spec)?;
        self.admit_container(&mut spec, Some(&before))?;
        // If the task spec is unchanged, as after scaling, share it to save memory.
        if spec.task == before.spec.task {
            spec.task = before.spec.task.clone();
        }
        // A change of the affinities may unblock waiting tasks of other services, so wake the
        // scheduler.
        self.freed |= before.spec.task.placement.affinities != spec.task.placement.affinities;
        // A number that the user has chosen and now leaves out becomes free.
        let allocated: Vec<_> = before.ports.iter().filter(|port| !before.spec.ports.contains(port)).copied().collect();
        let ports = resolve_ports(&spec.ports, &allocated);
        let spec_version = before.spec_version + 1;
        let revision = Revision { task: spec.task.clone(), ports: ports.clone() };
        let update_status = self.replaced_update(&before, &spec);
        let mut after = Service {
            meta: self.new_meta(Some(&before.meta)),
            job_status: before
                .job_status
                .as_ref()
                .map(|job| job.after_update(&before.spec, (&spec, spec_version), self.at)),
            spec,
            spec_version,
            previous_spec: Some(Box::new(before.spec.clone())),
            history: self.history_after(&before),
            ports,
            update_status,
            ..Service::clone(&before)
        };
        self.record_missing_node(&before, &mut after);
        // If the revision is unchanged, share it, so that later comparisons are cheap pointer
        // comparisons.
        let same = before.current();
        let revision = if **same == revision { Arc::clone(same) } else { Arc::new(revision) };
        after.revisions.insert(spec_version, revision);
        self.check_ports_are_free(&after)?;
        self.check_routes(&after, Some(&before))?;
        self.connect_service(&mut after)?;
        self.write_without_unused(after);
        Ok(())
    }

    /// Returns the status for a new update that interrupts an unfinished one. The status records
    /// how many slots were running when the update began, and the new update inherits this number.
    /// A new count would miss the task that the old update has just stopped. Each update in a quick
    /// series could then stop one more running task.
    ///
    /// If a user has paused the old update, the new one starts paused too, provided that the task
    /// spec and the ports are unchanged. `--start-without-data` does not count, because it
    /// replaces no task.
    fn replaced_update(&self, service: &Service, spec: &ServiceSpec) -> Option<UpdateStatus> {
        let before = service.update_status.as_ref().filter(|it| it.replaces && it.state != UpdateState::Completed)?;
        let begun = UpdateStatus::begun(true, before.running, self.at);
        let mut task = spec.task.clone();
        task.placement.volume_move_after = service.spec.task.placement.volume_move_after;
        let stays_paused = before.state == UpdateState::Paused
            && before.failure.is_none()
            && (&service.spec.task, &service.spec.ports) == (&task, &spec.ports)
            && !self.state.follows(OldRule::PlainUpdateStatus);
        Some(if stays_paused {
            UpdateStatus { state: before.state, message: before.message.clone(), ..begun }
        } else {
            begun
        })
    }

    pub(in super::super) fn remove_service(&mut self, id: ServiceId, was: u64) -> Result<(), Refusal> {
        let before = self.service(id, was)?;
        let after = Service { meta: self.new_meta(Some(&before.meta)), removing: true, ..Service::clone(&before) };
        self.freed |= !before.virtual_addresses.is_empty();
        self.record_kept_volumes(&before);
        self.leave_claims(&before);
        self.ask_for_claims();
        self.write_without_unused(after);
        Ok(())
    }

    pub(in super::super) fn set_service_ports(
        &mut self,
        id: ServiceId,
        was: u64,
        ports: Vec<PortConfig>,
    ) -> Result<(), Refusal> {
        let before = self.service(id, was)?;
        let revision = Revision { ports: ports.clone(), ..Revision::clone(before.current()) };
        let meta = self.new_meta(Some(&before.meta));
        let mut after = Service { meta, ports, ..Service::clone(&before) };
        after.revisions.insert(after.spec_version, Arc::new(revision));
        self.check_ports_are_free(&after)?;
        self.write_service(id, Some(after));
        Ok(())
    }

    pub(in super::super) fn set_update_status(
        &mut self,
        id: ServiceId,
        was: u64,
        status: Option<UpdateStatus>,
    ) -> Result<(), Refusal> {
        let before = self.service(id, was)?;
        // Do not increase the service version if the status is unchanged, because users would get
        // needless version conflicts. This case is common: at each update step, the orchestrator
        // writes the status even if it is unchanged, because the write checks the service version.
        if before.update_status == status && !self.state.follows(OldRule::PlainUpdateStatus) {
            return Ok(());
        }
        let meta = self.new_meta(Some(&before.meta));
        self.write_service(id, Some(Service { meta, update_status: status, ..Service::clone(&before) }));
        Ok(())
    }

    /// Removes the revisions of a service that are no longer used by any task. If the user has
    /// removed the service and no tasks are left, deletes the service as well.
    pub(super) fn remove_unused(&mut self, id: ServiceId) {
        let Some(entry) = self.state.services.get(&id) else { return };
        let (service, used) = (&entry.service, &entry.tasks_by_version);
        let is_needed = |version: &u64| *version == service.spec_version || used.contains_key(version);
        let goes = service.removing && used.is_empty();
        if goes || !service.revisions.keys().all(is_needed) {
            self.write_without_unused(Service::clone(&Arc::clone(service)));
        }
    }

    /// Writes a service after dropping its unused revisions. If the user has removed the service
    /// and no tasks are left, deletes the service instead.
    fn write_without_unused(&mut self, mut service: Service) {
        let (id, current) = (service.id, service.spec_version);
        let used = self.state.services.get(&id).map(|entry| &entry.tasks_by_version);
        let is_used = |version: &u64| used.is_some_and(|used| used.contains_key(version));
        service.revisions.retain(|version, _| *version == current || is_used(version));
        let goes = service.removing && used.is_none_or(BTreeMap::is_empty);
        self.write_service(id, (!goes).then_some(service));
    }

    /// Returns a service. Fails if the service is being removed, or if its version differs from the
    /// expected version (`was`).
    pub(super) fn service(&self, id: ServiceId, was: u64) -> Result<Arc<Service>, Refusal> {
        let service = self.state.service(id).filter(|service| !service.removing).ok_or(Refusal::NoService(id))?;
        check_version("service", &id, service.meta.version, was)?;
        Ok(Arc::clone(service))
    }

    fn check_name_is_free(&self, service: &Service) -> Result<(), Refusal> {
        let name = &service.spec.name;
        match self.state.names.get(&name.folded()) {
            Some(&by) => Err(Refusal::NameTaken { name: name.to_string(), by }),
            None => Ok(()),
        }
    }

    fn check_ports_are_free(&self, service: &Service) -> Result<(), Refusal> {
        let ingress = ingress_ports(service).into_iter().map(|port| (port, PublishMode::Ingress));
        let host = fixed_host_ports(service).into_iter().map(|port| (port, PublishMode::Host));
        ingress.chain(host).try_for_each(|((protocol, port), mode)| {
            let mut rivals = self.state.port_conflicts(protocol, port, mode);
            let by = rivals.find(|by| *by != service.id && !self.updated_later.contains(by));
            self.check_port_is_free(protocol, port, by)
        })
    }

    fn check_port_is_free(&self, protocol: Protocol, port: u16, by: Option<ServiceId>) -> Result<(), Refusal> {
        match by.and_then(|by| self.state.service(by)) {
            Some(by) => Err(Refusal::PortTaken { port, protocol, by: by.spec.name.to_string() }),
            None => Ok(()),
        }
    }
}

fn check_immutable_fields(before: &ServiceSpec, after: &ServiceSpec) -> Result<(), Refusal> {
    let refuse = |field| Err(Refusal::Immutable { name: before.name.to_string(), field });
    match () {
        () if before.name != after.name => refuse("name"),
        () if before.mode.name() != after.mode.name() => refuse("mode"),
        () => Ok(()),
    }
}
