//! Finds the former data of a new service by its name, if no claim describes that data. It is then
//! from an import, or its service was removed before feature level 5.

use skep_proto::model::data::is_path;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{NodeId, Slot};

use super::DataView;
use super::tie::short_name;

/// Data that a new service of a stack may have had before, in place of a source without files.
#[derive(Debug)]
pub(crate) struct UnclaimedData<'a> {
    /// The source that the service would get.
    pub(crate) new_source: String,
    pub(crate) source: &'a str,
    pub(crate) node: NodeId,
    /// Whether a removed stack had this service and this volume, under the same names in its files.
    pub(crate) is_renamed: bool,
}

impl<'a> DataView<'a> {
    /// Returns the most likely former data, if this service of a stack does not exist yet.
    pub(crate) fn unclaimed_data(&self) -> Option<UnclaimedData<'a>> {
        let state = self.state;
        let stack = stack_of(&self.spec.labels)?;
        if state.service_by_name(self.spec.name.as_str()).is_some() || self.task.placement.volume_move_after.is_some() {
            return None;
        }
        let sources: Vec<_> = self.written_targets().map(|(it, _)| self.source_in(&it, Slot::Replica(1))).collect();
        let is_unused =
            |source: &str| state.claims.on_source(source).next().is_none() && state.data_users(source).next().is_none();
        let empty = sources.iter().filter(|source| self.node_with_files(source).is_none());
        let similar = empty.flat_map(|it| [self.left_sources(it, stack), self.similar_volumes(it, stack)]).flatten();
        similar
            .filter(|old| is_unused(old.source) && !sources.iter().any(|own| own == old.source))
            .max_by_key(|old| old.is_renamed)
    }

    fn node_with_files(&self, source: &str) -> Option<NodeId> {
        self.state.data_holders(source).map(|(node, _)| node).find(|node| self.has_files(*node, source))
    }

    /// Returns the volumes with files whose names differ from this one only in the stack.
    fn similar_volumes(&self, new_source: &str, stack: &str) -> Vec<UnclaimedData<'a>> {
        let state = self.state;
        let Some(ending) = new_source.strip_prefix(stack).filter(|it| it.starts_with('_')) else { return Vec::new() };
        let similar = |source: &'a str| {
            let old_stack = source.strip_suffix(ending).filter(|_| !is_path(source))?;
            let node = self.node_with_files(source)?;
            let service = format!("{old_stack}{}", short_name(self.spec.name.as_str(), stack));
            let holders = state.data_holders(source).filter_map(|(id, _)| state.node(id));
            let mut records = holders.flat_map(|holder| &holder.status.kept_volumes);
            let is_renamed = records.any(|record| record.service.eq_ignore_ascii_case(&service))
                && !state.are_separate_teams(old_stack, stack);
            Some(UnclaimedData { new_source: new_source.to_owned(), source, node, is_renamed })
        };
        state.data.sources_with("").filter_map(similar).collect()
    }

    /// Returns what removed services with this name in their files have written: volumes with files, and
    /// paths with the same last part. No node reports on those paths, so they may be gone.
    fn left_sources(&self, new_source: &str, stack: &str) -> Vec<UnclaimedData<'a>> {
        if self.state.data.nodes_that_keep(new_source).next().is_some() {
            return Vec::new();
        }
        let name = self.spec.name.folded();
        let mut all = Vec::new();
        for node in self.state.nodes() {
            let is_similar = |old: &&String| match is_path(old) {
                true => old.rsplit('/').next() == new_source.rsplit('/').next(),
                false => self.has_files(node.id, old),
            };
            let records = node.status.kept_volumes.iter().filter(|it| it.service.ends_with(short_name(&name, stack)));
            for source in records.flat_map(|record| &record.names).filter(is_similar) {
                all.push(UnclaimedData { new_source: new_source.to_owned(), source, node: node.id, is_renamed: false });
            }
        }
        all
    }
}
