//! Finds the services that need published ports, and plans the changes that assign the ports.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::model::{Moment, PortConfig, Protocol, Service, ServiceId};

use super::port::{DYNAMIC, PortsExhausted, assign};
use skep_manager_state::store::{Change, ChangedObjects, State, Transaction};

/// Interval between full scans when nothing changes. A full scan checks all services, including
/// those for which no port was free before.
pub const FULL_SCAN_EVERY: Duration = Duration::from_secs(30);

/// Delay before the next attempt, if a proposal failed or was refused because the state had
/// changed.
pub const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The result of planning one service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PortPlan {
    /// The change to propose, if one is needed.
    pub transaction: Option<Transaction>,
    /// The reason why no port could be chosen.
    pub failure: Option<PortsExhausted>,
}

/// Returns the services that need a published port.
pub fn services_without_ports(state: &State) -> impl Iterator<Item = &Service> {
    state.services().map(AsRef::as_ref).filter(|service| !service.removing && !service.ports_allocated())
}

/// Plans the ports of one service. The store refuses the transaction if the service has changed or
/// a port was taken in the meantime.
#[must_use]
pub fn plan(state: &State, service: &Service, now: Moment) -> PortPlan {
    if service.removing || service.ports_allocated() {
        return PortPlan::default();
    }
    let by_another = |protocol: Protocol, number: u16| state.port_taken_by(protocol, number, service.id).is_some();
    match assign(&service.spec.ports, &previous(service), by_another) {
        Ok(ports) => PortPlan { transaction: Some(transaction(service, ports, now)), failure: None },
        Err(exhausted) => PortPlan { transaction: None, failure: Some(exhausted) },
    }
}

/// Returns the ports that the tasks of the service use now. The ports of the newest revision come
/// first. Leaves out the numbers that only a user can have chosen.
fn previous(service: &Service) -> Vec<PortConfig> {
    let revisions = service.revisions.values().rev().flat_map(|revision| revision.ports.iter());
    service.ports.iter().chain(revisions).filter(|port| DYNAMIC.contains(&port.published)).copied().collect()
}

fn transaction(service: &Service, ports: Vec<PortConfig>, now: Moment) -> Transaction {
    let (service, if_version) = (service.id, service.meta.version);
    Transaction { changes: vec![Change::SetServicePorts { service, if_version, ports }], at: now }
}

/// One pass over services. Each plan is proposed before the next service is planned, so that the
/// next plan sees which ports are taken.
#[derive(Debug)]
pub struct AllocatorPass {
    services: BTreeSet<ServiceId>,
    is_everything: bool,
    wait: Duration,
}

impl AllocatorPass {
    /// Starts a pass over the changed services. Without a list of changes, the pass covers all
    /// services that need a port.
    #[must_use]
    pub fn new(state: &State, changed: Option<ChangedObjects>) -> Self {
        let services = changed.filter(|changed| !changed.all).map(|changed| changed.services);
        let is_everything = services.is_none();
        let services = services.unwrap_or_else(|| services_without_ports(state).map(|service| service.id).collect());
        Self { services, is_everything, wait: FULL_SCAN_EVERY }
    }

    /// Returns the next service that needs a change, and its plan.
    pub fn next_plan(&mut self, state: &State, now: Moment) -> Option<(ServiceId, PortPlan)> {
        while let Some(id) = self.services.pop_first() {
            let plan = state.service(id).map(|service| plan(state, service, now)).unwrap_or_default();
            if plan != PortPlan::default() {
                return Some((id, plan));
            }
        }
        None
    }

    /// Records that a proposal was refused, so that the next full scan runs sooner.
    pub fn refused(&mut self) {
        self.wait = RETRY_AFTER;
    }

    /// Returns the time until the next full scan, or `None` to keep the current timer.
    #[must_use]
    pub fn wait(&self) -> Option<Duration> {
        (self.is_everything || self.wait < FULL_SCAN_EVERY).then_some(self.wait)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skep_proto::model::{PublishMode, ServiceName};

    use super::*;
    use crate::fixture::{World, port, replicated};

    fn allocate(world: &mut World) -> usize {
        let plans: Vec<PortPlan> =
            services_without_ports(&world.state).map(|service| plan(&world.state, service, world.now)).collect();
        let transactions: Vec<Transaction> = plans.into_iter().filter_map(|plan| plan.transaction).collect();
        world.commit(&transactions);
        transactions.len()
    }

    #[test]
    fn service_keeps_its_published_ports_after_an_update() {
        let mut world = World::new(1);
        let mut spec = replicated(1);
        spec.ports = vec![port(80, 0, PublishMode::Ingress)];
        let service = world.create(spec);
        assert_eq!((allocate(&mut world), allocate(&mut world)), (1, 0));
        let given = world.service(service).ports.clone();
        assert_eq!(given, [port(80, 30_000, PublishMode::Ingress)]);
        world.update(service, |spec| spec.ports.push(port(81, 0, PublishMode::Ingress)));
        allocate(&mut world);
        assert_eq!(world.service(service).ports[1], port(81, 30_001, PublishMode::Ingress));
        assert!(world.service(service).ports_allocated());
    }

    #[test]
    fn number_that_an_update_leaves_out_is_not_chosen_again() {
        let mut world = World::new(1);
        let mut spec = replicated(1);
        spec.ports = vec![port(80, 8080, PublishMode::Ingress)];
        let service = world.create(spec);
        world.task(service, skep_proto::model::Slot::Replica(1));
        world.update(service, |spec| spec.ports[0].published = 0);
        allocate(&mut world);
        assert_eq!(world.service(service).ports[0].published, 30_000);
    }

    #[test]
    fn published_ports_of_a_removed_service_are_free_immediately() {
        let mut world = World::new(1);
        for name in ["a", "b"] {
            let mut spec = replicated(1);
            spec.name = ServiceName::new(name).unwrap();
            spec.ports = vec![port(80, 0, PublishMode::Ingress)];
            let service = world.create(spec);
            allocate(&mut world);
            assert_eq!(world.service(service).ports[0].published, 30_000);
            world.remove(service);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Each randomly generated service asks for some dynamically assigned ports. It may also
        /// ask for one specific port in the dynamic range.
        #[test]
        fn allocator_never_assigns_the_same_port_twice_in_one_pass(services in prop::collection::vec((0u16..4, any::<bool>()), 1..8)) {
            let mut world = World::new(1);
            for (number, &(count, has_fixed)) in (0u16..).zip(&services) {
                let mut spec = replicated(1);
                spec.name = ServiceName::new(format!("s{number}")).unwrap();
                spec.ports = (0..count).map(|target| port(80 + target, 0, PublishMode::Ingress)).collect();
                spec.ports.extend(has_fixed.then(|| port(443, 30_000 + 2 * number, PublishMode::Ingress)));
                world.create(spec);
            }
            let mut pass = AllocatorPass::new(&world.state, None);
            while let Some((_, plan)) = pass.next_plan(&world.state, world.now) {
                world.commit(plan.transaction.as_slice());
            }
            prop_assert_eq!(services_without_ports(&world.state).count(), 0);
            let ports = world.state.services().flat_map(|service| &service.ports);
            let numbers: BTreeSet<u16> = ports.map(|port| port.published).filter(|number| *number != 0).collect();
            let wanted = services.iter().map(|(count, has_fixed)| usize::from(*count) + usize::from(*has_fixed));
            prop_assert_eq!(numbers.len(), wanted.sum::<usize>());
        }
    }
}
