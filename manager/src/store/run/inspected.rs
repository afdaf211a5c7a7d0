//! Keeps the unwritten volumes that this manager has found as the leader (`access/service/older_nodes.rs`).
//!
//! The log of feature level 5 has no place for them, but the planners need them there, too.

use skep_proto::model::data::image_volume_source;
use skep_proto::model::{Node, NodeId, ServiceId};

use crate::store::{State, Store};

impl Store {
    /// Replaces the findings on a node.
    pub(crate) fn note_inspected_volumes(&self, node: NodeId, sources: &[String]) {
        let is_known = self.read().inspected.get(&node).into_iter().flatten().eq(sources);
        if !is_known {
            self.inner.state.write().inspected.insert(node, sources.to_vec());
        }
    }
}

impl State {
    /// Returns the volumes of images that replicas on a node mount and have not written, if they are known.
    pub(crate) fn unwritten_sources<'a>(&'a self, node: &'a Node) -> Option<&'a Vec<String>> {
        let stored = node.description.data.marks.first_writes.as_ref().map(|it| &it.unwritten);
        stored.or_else(|| self.inspected.get(&node.id))
    }

    /// Returns the paths at which a service has such volumes.
    pub(crate) fn unwritten_paths<'a>(&'a self, node: &'a Node, service: ServiceId) -> impl Iterator<Item = &'a str> {
        let sources = self.unwritten_sources(node).into_iter().flatten();
        sources.filter_map(move |source| source.strip_prefix(&image_volume_source(service, "")))
    }
}
