//! Finds the nodes and the services that belong to a source.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::model::data::is_path;
use skep_proto::model::{DataKind, Mode, Node, NodeData, NodeId, Service, ServiceId};

use super::state::State;

/// Maximum number of slots of a service about whose own paths the nodes are asked. The paths of
/// further slots count as local data.
const SLOT_PATHS_MAX: u32 = 256;

/// The indexes of the sources.
#[derive(Clone, Debug, Default)]
pub(super) struct DataIndex {
    holders: BTreeMap<String, BTreeMap<NodeId, DataKind>>,
    /// The services whose newest spec mounts a source.
    users: BTreeMap<String, BTreeSet<ServiceId>>,
    /// The keys of `users` that are paths. Sessions compare the pointer to notice a change.
    paths: Arc<BTreeSet<String>>,
}

impl DataIndex {
    pub(super) fn update_node(&mut self, id: NodeId, before: Option<&Node>, after: Option<&Node>) {
        let [old, new] = [before, after].map(|node| node.map(|it| &it.description.data));
        if old == new {
            return;
        }
        for (source, _) in old.into_iter().flat_map(NodeData::sources) {
            if self.holders.get_mut(source).is_some_and(|nodes| nodes.remove(&id).is_some() && nodes.is_empty()) {
                self.holders.remove(source);
            }
        }
        for (source, kind) in new.into_iter().flat_map(NodeData::sources) {
            self.holders.entry(source.clone()).or_default().insert(id, kind);
        }
    }

    pub(super) fn update_service(&mut self, id: ServiceId, services: [Option<&Service>; 2]) {
        let [old, new] = services.map(|service| service.map(sources).unwrap_or_default());
        for source in old.difference(&new) {
            if self.users.get_mut(source).is_some_and(|users| users.remove(&id) && users.is_empty()) {
                self.users.remove(source);
                if self.paths.contains(source) {
                    Arc::make_mut(&mut self.paths).remove(source);
                }
            }
        }
        for source in new.difference(&old) {
            self.users.entry(source.clone()).or_default().insert(id);
            if is_path(source) && !source.contains("{{") && !self.paths.contains(source) {
                Arc::make_mut(&mut self.paths).insert(source.clone());
            }
        }
    }

    /// Returns the reported sources with this prefix.
    pub(super) fn sources_with<'a>(&'a self, prefix: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        let prefix = prefix.to_owned();
        let later = self.holders.range(prefix.clone()..).map(|(source, _)| source.as_str());
        later.take_while(move |source| source.starts_with(&prefix))
    }
}

/// Returns the sources under which a service is indexed. The volumes of single slots are left out,
/// because the nodes report them without a question.
fn sources(service: &Service) -> BTreeSet<String> {
    let slots = match service.spec.mode {
        Mode::Replicated { replicas: slots } | Mode::ReplicatedJob { total_completions: slots, .. } => slots,
        Mode::Global | Mode::GlobalJob => 0,
    };
    let mut all = BTreeSet::new();
    for mount in service.spec.task.data_mounts() {
        let count = match (mount.is_per_slot, is_path(&mount.source)) {
            (false, _) => 1,
            (true, true) => slots.min(SLOT_PATHS_MAX),
            (true, false) => 0,
        };
        all.extend((1..=count).map(|slot| mount.source_of(service.id, &service.spec, slot)));
    }
    all
}

impl State {
    /// Returns the reported sources with this prefix.
    pub fn reported_sources<'a>(&'a self, prefix: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.data.sources_with(prefix)
    }

    /// Returns the services that are being removed, and still have tasks.
    pub fn removed_services(&self) -> impl Iterator<Item = &Service> {
        self.removing.iter().filter_map(|id| self.service(*id)).map(AsRef::as_ref)
    }

    /// Returns the nodes that have reported a source, ordered by id.
    pub fn data_holders(&self, source: &str) -> impl Iterator<Item = (NodeId, DataKind)> + use<'_> {
        self.data.holders.get(source).into_iter().flatten().map(|(node, kind)| (*node, *kind))
    }

    /// Returns the services whose newest spec mounts a source, including those that are being
    /// removed. Volumes with a slot in their name have no users here.
    pub fn data_users(&self, source: &str) -> impl Iterator<Item = &Service> + use<'_> {
        self.data.users.get(source).into_iter().flatten().filter_map(|id| self.service(*id)).map(AsRef::as_ref)
    }

    /// Returns the host paths about which the nodes must report.
    #[must_use]
    pub fn watched_paths(&self) -> &Arc<BTreeSet<String>> {
        &self.data.paths
    }
}
