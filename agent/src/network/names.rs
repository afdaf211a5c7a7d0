//! Computes the DNS records of a service from the network view.
//!
//! The names of a service lead its clients only to ready tasks. A task that is starting may need its
//! peers in order to become ready. So it has the names of a task from its assignment on, and the
//! tasks of its own service find it under the names of the service.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skep_network::dns::{NameRecord, NameScope, full_names_on};
use skep_proto::model::{ObjectId, ServiceId, TaskId};
use skep_proto::pb;
use skep_runtime::container::default_hostname;

use super::view::{NetworkView, addresses};

impl NetworkView {
    /// Returns the DNS records of a service, or of a user's container, on a network.
    #[must_use]
    pub fn records(&self, network: ObjectId, service: ServiceId) -> Vec<NameRecord> {
        let mut records = Vec::new();
        let Some(known) = self.service(network, service) else {
            for container in self.ready_tasks(network, service).filter(|it| !it.container_id.is_empty()) {
                records.extend(own_records(container, container.aliases.iter().cloned()));
            }
            return records;
        };
        let ready: Vec<IpAddr> = self.ready_addresses(network, service).collect();
        let own: Vec<IpAddr> = addresses(&known.virtual_addresses).collect();
        let reached = if own.is_empty() { self.backends(network, service) } else { own.clone() };
        // An alias can also be a hostname. The virtual address must not hide the starting tasks then.
        let is_starting_host = |name: &str| {
            let mut tasks = self.starting_tasks(network, service).filter(|task| !has_service_hostname(task, known));
            ready.is_empty() && tasks.any(|task| task.hostname.eq_ignore_ascii_case(name))
        };
        for name in service_names(known) {
            if !is_starting_host(name) {
                records.push(record(name.clone(), &reached, !own.is_empty() && *name == known.name));
            }
            records.push(record(format!("tasks.{name}"), &ready, false));
        }
        // Replicas can share a hostname. It then leads to the ready replicas, if there are any.
        let taken: BTreeSet<&String> = self.ready_tasks(network, service).map(|task| &task.hostname).collect();
        for task in self.ready_tasks(network, service).chain(self.starting_tasks(network, service)) {
            let is_hidden = has_service_hostname(task, known) || (!task.ready && taken.contains(&task.hostname));
            let hostname = (!is_hidden && !task.hostname.is_empty()).then(|| task.hostname.clone());
            let defaults = [&task.task_id, &task.named_after].into_iter().filter_map(|id| short_id(id));
            records.extend(own_records(task, hostname.into_iter().chain(defaults)));
        }
        records
    }

    /// Returns all records of a service on a network, each list with the id under which the name
    /// server stores it. The service's own scope comes last, so that a task that becomes ready is
    /// added to the other lists before it is removed from this one.
    pub(super) fn zones(&self, network: ObjectId, service: ServiceId) -> Vec<(String, Vec<NameRecord>)> {
        let (id, records) = (network.to_string(), self.records(network, service));
        let mut zones = Vec::new();
        let Some(known) = self.service(network, service) else { return vec![(id, records)] };
        // Any stack can choose a name without its prefix, so such a name counts only as an alias.
        if known.stack.is_empty() || known.name.starts_with(&format!("{}_", known.stack)) {
            let full = records.iter().filter(|it| it.name.strip_prefix("tasks.").unwrap_or(&it.name) == known.name);
            zones.push((full_names_on(&id), full.cloned().collect()));
        }
        if !known.stack.is_empty() {
            // The names with a reverse lookup are unique in the swarm.
            let short = records.iter().filter(|record| !record.has_reverse).cloned();
            zones.push((NameScope::Stack(&known.stack).on(&id), short.collect()));
        }
        let starting: Vec<IpAddr> =
            self.starting_tasks(network, service).flat_map(|it| addresses(&it.addresses)).collect();
        let mut added = Vec::new();
        for name in service_names(known).filter(|_| !starting.is_empty()) {
            added.push(record(format!("tasks.{name}"), &starting, false));
            if known.virtual_addresses.is_empty() {
                added.push(record(name.clone(), &starting, false));
            }
        }
        let own = NameScope::Service(&service.to_string()).on(&id);
        zones.extend([(id, records), (own, added)]);
        zones
    }

    /// Returns the addresses to which the name of a service leads its clients. These are the ready
    /// tasks. If there are none, the name still leads to starting tasks that have it as their
    /// hostname, because their peers know no other name for them.
    pub(super) fn backends(&self, network: ObjectId, service: ServiceId) -> Vec<IpAddr> {
        let ready: Vec<IpAddr> = self.ready_addresses(network, service).collect();
        let Some(known) = self.service(network, service).filter(|_| ready.is_empty()) else { return ready };
        let named = self.starting_tasks(network, service).filter(|task| has_service_hostname(task, known));
        named.flat_map(|task| addresses(&task.addresses)).collect()
    }
}

fn record(name: String, addresses: &[IpAddr], has_reverse: bool) -> NameRecord {
    NameRecord { name, addresses: addresses.to_vec(), has_reverse }
}

/// Returns the records for the name of a task or container, and for its `other` names.
fn own_records(task: &pb::NetworkEndpoint, other: impl Iterator<Item = String>) -> Vec<NameRecord> {
    let own: Vec<IpAddr> = addresses(&task.addresses).collect();
    let other = other.map(|name| record(name, &own, false));
    std::iter::once(record(task.name.clone(), &own, true)).chain(other).collect()
}

/// Returns the short id of a task's container, which is also its default hostname.
fn short_id(task: &[u8]) -> Option<String> {
    Some(default_hostname(&TaskId::from_bytes(task).ok()?.container_id()).to_owned())
}

fn service_names(service: &pb::NetworkService) -> impl Iterator<Item = &String> {
    std::iter::once(&service.name).chain(&service.aliases)
}

/// Returns whether the hostname of a task is the name of its service, with or without the stack's.
fn has_service_hostname(task: &pb::NetworkEndpoint, service: &pb::NetworkService) -> bool {
    let short = service.name.strip_prefix(&service.stack).and_then(|rest| rest.strip_prefix('_'));
    let is_alias = || service.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(&task.hostname));
    task.hostname_is_service_name || (short.is_some_and(|name| name.eq_ignore_ascii_case(&task.hostname)) && is_alias())
}

#[cfg(test)]
mod tests {
    use skep_proto::pb::network_change::Change;

    use super::super::routes::tests::{NETWORK, WEB, answer, page, service, task, view};
    use super::*;

    fn edit_task(view: &mut NetworkView, (number, ready): (u32, bool), edit: impl FnOnce(&mut pb::NetworkEndpoint)) {
        let Change::Endpoint(mut endpoint) = task(number, ready) else { unreachable!() };
        edit(&mut endpoint);
        view.receive(page(vec![Change::Endpoint(endpoint)]));
    }

    fn scoped(view: &NetworkView, scope: NameScope<'_>) -> Vec<String> {
        let zones = view.zones(NETWORK, WEB).into_iter().filter(|(id, _)| *id == scope.on(&NETWORK.to_string()));
        zones.flat_map(|(_, records)| records).map(|it| format!("{} {:?}", it.name, it.addresses)).collect()
    }

    #[test]
    fn task_has_its_names_from_its_assignment_until_it_must_stop() {
        let (mut view, id) = (view(), TaskId::new(0xabc << 100));
        edit_task(&mut view, (3, false), |task| task.addresses.clear());
        for (stopping, expected) in [(false, &["10.0.0.3"][..]), (true, &[])] {
            edit_task(&mut view, (3, false), |task| (task.task_id, task.stopping) = (id.to_bytes(), stopping));
            for name in ["web.3.x", "web-3", &id.container_id()[..12]] {
                assert_eq!(answer(&view, name), expected, "{name}");
            }
        }
    }

    #[test]
    fn only_its_own_service_finds_a_starting_task_under_the_names_of_the_service() {
        let (mut view, id) = (view(), WEB.to_string());
        assert_eq!(scoped(&view, NameScope::Service(&id)), ["tasks.web [10.0.0.3]", "tasks.www [10.0.0.3]"]);
        assert_eq!(view.starting_backends(NETWORK, WEB)[0].backends, [IpAddr::from([10, 0, 0, 3])]);
        view.receive(page(vec![service(&[])]));
        assert!(scoped(&view, NameScope::Service(&id)).contains(&"web [10.0.0.3]".to_owned()));
        assert_eq!(answer(&view, "web"), ["10.0.0.1", "10.0.0.2"]);
        view.receive(page(vec![task(3, true)]));
        assert_eq!(scoped(&view, NameScope::Service(&id)), [""; 0]);
    }

    #[test]
    fn shared_hostname_prefers_ready_tasks() {
        let mut view = view();
        edit_task(&mut view, (3, false), |task| task.hostname = "web-2".into());
        assert_eq!(answer(&view, "web-2"), ["10.0.0.2"]);
    }

    #[test]
    fn service_name_leads_to_a_starting_task_with_this_hostname_only_while_no_task_is_ready() {
        let mut view = view();
        let backends = |view: &NetworkView| format!("{:?}", view.balancers(NETWORK, WEB)[0].backends);
        let Change::Service(web) = service(&["10.0.0.9"]) else { unreachable!() };
        let named = pb::NetworkService { name: "shop_www".into(), stack: "shop".into(), ..web };
        view.receive(page(vec![Change::Service(named)]));
        edit_task(&mut view, (3, false), |task| task.hostname = "www".into());
        assert_eq!(backends(&view), "[10.0.0.1, 10.0.0.2]");
        view.receive(page(vec![task(1, false), task(2, false)]));
        assert_eq!(backends(&view), "[10.0.0.3]");
        assert_eq!((answer(&view, "www"), answer(&view, "tasks.www")), (vec!["10.0.0.9".into()], Vec::new()));
    }

    #[test]
    fn alias_does_not_hide_the_hostname_of_a_starting_task() {
        let mut view = view();
        edit_task(&mut view, (3, false), |task| task.hostname = "www".into());
        edit_task(&mut view, (1, true), |task| task.hostname = "www".into());
        assert_eq!(answer(&view, "www"), ["10.0.0.9", "10.0.0.1"]);
        view.receive(page(vec![task(1, false), task(2, false)]));
        assert_eq!(answer(&view, "www"), ["10.0.0.3"]);
        assert!(view.balancers(NETWORK, WEB)[0].backends.is_empty());
    }

    #[test]
    fn stack_has_the_short_names_of_its_services() {
        let (mut view, Change::Service(web)) = (view(), service(&["10.0.0.9"])) else { unreachable!() };
        view.receive(page(vec![Change::Service(pb::NetworkService { stack: "shop".into(), ..web })]));
        let names = scoped(&view, NameScope::Stack("shop"));
        for name in ["www [10.0.0.9]", "tasks.www [10.0.0.1, 10.0.0.2]", "web-1 [10.0.0.1]"] {
            assert!(names.contains(&name.to_owned()), "{names:?}");
        }
    }
}
