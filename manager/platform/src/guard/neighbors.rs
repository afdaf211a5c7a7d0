//! Keeps a spec from taking the ports, the DNS names and the nodes of other stacks.

use std::collections::BTreeSet;

use skep_proto::model::stack::stack_of;
use skep_proto::model::template::{Piece, Placeholder, pieces};
use skep_proto::model::{Object, ObjectKind, PortConfig, PublishMode, Service, ServiceId, ServiceSpec};

use super::GuardError;
use super::scope::Scope;
use skep_manager_state::store::Change;

impl Scope<'_> {
    fn other_services(&self) -> impl Iterator<Item = &Service> {
        let all = self.state.services().take_while(|_| !self.rights.covers(None));
        all.map(AsRef::as_ref).filter(|service| !service.removing && !self.owns_service(&service.spec))
    }

    /// Returns whether a service of others uses this port in host mode, or needs it for a rollback.
    pub(super) fn takes_host_port(&self, port: &PortConfig) -> bool {
        // No exception helps against a conflict that the store refuses.
        let is_refused = port.mode == PublishMode::Ingress
            && self.state.port_taken_by(port.protocol, port.published, ServiceId::new(0)).is_some();
        if port.published == 0 || is_refused {
            return false;
        }
        self.other_services().any(|service| {
            let declared = || service.revisions.values().flat_map(|revision| &revision.ports);
            let is_chosen_by_node = declared().any(|it| it.mode == PublishMode::Host && it.published == 0);
            let tasks = self.state.tasks_of(service.id).take_while(|_| is_chosen_by_node);
            let assigned = tasks.filter(|task| task.holds_resources()).flat_map(|task| task.status.ports.iter());
            let is_updating = service.update_status.as_ref().is_some_and(|status| status.completed_at.is_none());
            let earlier = service.previous_spec.iter().filter(|_| is_updating).flat_map(|spec| &spec.ports);
            let mut used = service.spec.ports.iter().chain(earlier).chain(assigned);
            used.any(|it| {
                it.mode == PublishMode::Host && it.protocol == port.protocol && it.published == port.published
            })
        })
    }

    /// Returns whether a hard anti-affinity keeps a service of others from nodes, now or after its creation.
    pub(super) fn repels_others(&self, spec: &ServiceSpec, changes: &[Change]) -> bool {
        let is_own = |name: &str| {
            let creates = |change: &Change| matches!(change, Change::CreateService { spec, .. } if spec.name.as_str().eq_ignore_ascii_case(name));
            match self.state.service_by_name(name) {
                Some(service) => self.owns_service(&service.spec),
                None => self.owns_name(name) || changes.iter().any(creates),
            }
        };
        spec.task.placement.affinities.iter().any(|rule| rule.is_anti && !rule.is_soft && !is_own(&rule.service))
    }

    /// Checks the DNS names that a spec adds to those of `live`.
    pub(super) fn require_dns_names(&self, spec: &ServiceSpec, live: Option<&ServiceSpec>) -> Result<(), GuardError> {
        for network in spec.task.networks.iter().filter_map(|it| self.state.object(ObjectKind::Network, it.overlay()?))
        {
            let old = live.map(|live| dns_names(live, network)).unwrap_or_default();
            if let Some(name) = dns_names(spec, network).difference(&old).find(|it| self.is_taken(it, spec, network)) {
                let network = network.spec.name.clone();
                return Err(GuardError::DnsName { service: spec.name.to_string(), name: name.clone(), network });
            }
        }
        Ok(())
    }

    fn is_taken(&self, name: &str, spec: &ServiceSpec, network: &Object) -> bool {
        // A full name hides equal aliases, so no other stack can occupy it in advance.
        if short_name(spec).is_some() && spec.name.folded() == name {
            return false;
        }
        let mut holders = self.other_services().map(|it| &it.spec).filter(|it| dns_names(it, network).contains(name));
        // Compose gives each service its short name. Stacks share these, and a full name hides them.
        if short_name(spec).as_deref() == Some(name) {
            return holders.any(|other| match short_name(other) {
                Some(short) => short != name && other.name.folded() != name,
                None => stack_of(&other.labels).is_some() || other.name.folded() != name,
            });
        }
        let stack = self.stack_of_name(name).filter(|_| self.require_object(&network.spec).is_err());
        holders.next().is_some() || stack.is_some_and(|stack| !self.rights.covers(Some(stack)))
    }
}

/// Returns the name of a service without the prefix of its stack, in lower case.
fn short_name(spec: &ServiceSpec) -> Option<String> {
    Some(spec.name.as_str().strip_prefix(stack_of(&spec.labels)?)?.strip_prefix('_')?.to_ascii_lowercase())
}

/// Returns the names of a service on a network. `tasks.NAME` and `NAME.NETWORK` count as `NAME`.
fn dns_names(spec: &ServiceSpec, network: &Object) -> BTreeSet<String> {
    let Some(attachment) = spec.task.networks.iter().find(|it| it.overlay() == Some(network.id)) else {
        return BTreeSet::new();
    };
    let suffix = format!(".{}", network.spec.name.to_ascii_lowercase());
    let names = attachment.aliases.iter().cloned().chain([spec.name.to_string()]).chain(first_hostname(spec));
    let plain =
        |name: String| name.to_ascii_lowercase().trim_start_matches("tasks.").trim_end_matches(&suffix).to_owned();
    names.map(plain).filter(|name| !name.is_empty()).collect()
}

/// Returns the hostname of the first slot, unless it contains a value that the caller cannot choose.
fn first_hostname(spec: &ServiceSpec) -> Option<String> {
    let text = |piece| match piece {
        Piece::Text(text) => Some(text),
        Piece::Value(Placeholder::ServiceName) => Some(spec.name.to_string()),
        Piece::Value(Placeholder::ServiceLabel(key)) => Some(spec.labels.get(&key).cloned().unwrap_or_default()),
        Piece::Value(Placeholder::TaskSlot) => Some("1".to_owned()),
        Piece::Value(Placeholder::TaskIndex) => Some("0".to_owned()),
        Piece::Value(_) => None,
    };
    pieces(&spec.task.container.hostname).ok()?.into_iter().map(text).collect()
}
