//! Dry run for a stack deployment: finds the changes that `apply` would refuse, without writing
//! anything.
//!
//! The dry run applies the real rules to a small copy of the state, so the validation logic is not
//! duplicated. The copy contains no tasks. It contains only the changed services, and the services
//! that could conflict with them.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::model::network::overlays;
use skep_proto::model::{Moment, ObjectId, ServiceId};

use super::apply::ApplyContext;
use super::index::NodeEntry;
use super::{Change, Refusal, State};

impl State {
    /// Checks the changes of a stack without applying them. Returns the index of each change that
    /// would be refused, and the reason. After a refusal, the check continues with the next change.
    #[must_use]
    pub fn dry_run(&self, changes: &[Change], at: Moment) -> Vec<(usize, Refusal)> {
        ApplyContext::new(&mut self.copy_for(changes), at).refusals(changes)
    }

    fn copy_for(&self, changes: &[Change]) -> Self {
        let (mut services, mut networks) = (BTreeSet::<ServiceId>::new(), BTreeSet::<ObjectId>::new());
        for change in changes {
            match change {
                Change::CreateService { service, spec } | Change::UpdateService { service, spec, .. } => {
                    services.insert(*service);
                    services.extend(self.service_by_name(spec.name.as_str()).map(|other| other.id));
                    services.extend(
                        spec.ports.iter().flat_map(|it| self.port_conflicts(it.protocol, it.published, it.mode)),
                    );
                    networks.extend(overlays(&spec.task.networks));
                }
                Change::RemoveService { service, .. } | Change::SetRegistryLogin { service, .. } => {
                    services.insert(*service);
                }
                _ => {}
            }
        }
        services.extend(&self.routed);
        services.extend(self.edge_rivals(&self.edge_settings()).iter().map(|(service, _)| service.id));
        let nodes =
            self.nodes().map(|node| (node.id, NodeEntry { node: Some(Arc::clone(node)), ..NodeEntry::default() }));
        let mut copy = Self {
            index: self.index + 1,
            cluster: self.cluster.clone(),
            nodes: nodes.collect(),
            managers: self.managers.clone(),
            objects: self.objects.clone(),
            ..Self::default()
        };
        for id in services {
            copy.set_service(id, self.service(id).cloned());
        }
        networks.into_iter().for_each(|network| copy.networks.copy_taken(&self.networks, network));
        copy
    }
}
