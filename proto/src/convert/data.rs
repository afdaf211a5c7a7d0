//! Converts a node's report on its volumes and paths.

use std::collections::BTreeMap;

use crate::model::data_mark::{CopyEvents, DataContent, DataId, DataMark, DataMarks};
use crate::model::{DataKind, NodeData};
use crate::pb;

/// A kind from a newer agent counts as local data, so that no task leaves it behind.
fn kinds(entries: BTreeMap<String, i32>) -> BTreeMap<String, DataKind> {
    let kind = |number| DataKind::try_from(number).unwrap_or(DataKind::Local);
    entries.into_iter().map(|(source, number)| (source, kind(number))).collect()
}

fn numbers(entries: &BTreeMap<String, DataKind>) -> BTreeMap<String, i32> {
    entries.iter().map(|(source, kind)| (source.clone(), i32::from(*kind))).collect()
}

impl From<pb::NodeData> for NodeData {
    fn from(part: pb::NodeData) -> Self {
        let stacks = part.stacks.into_iter().collect();
        let marks = part.marks.map(|marks| (*marks).into()).unwrap_or_default();
        Self { is_complete: part.complete, volumes: kinds(part.volumes), paths: kinds(part.paths), stacks, marks }
    }
}

impl From<&NodeData> for pb::NodeData {
    fn from(part: &NodeData) -> Self {
        let stacks = part.stacks.iter().cloned().collect();
        let marks = (part.marks != DataMarks::default()).then(|| Box::new((&part.marks).into()));
        Self { complete: part.is_complete, volumes: numbers(&part.volumes), paths: numbers(&part.paths), stacks, marks }
    }
}

impl From<pb::DataMarks> for DataMarks {
    fn from(part: pb::DataMarks) -> Self {
        let sources = part.sources.into_iter().map(|(source, mark)| (source, mark.into())).collect();
        let kept_for = part.kept_for.iter().filter_map(|id| id.parse().ok()).collect();
        let named_after = part.named_after.into_iter().filter_map(|(replica, id)| Some((replica, id.parse().ok()?)));
        Self {
            sources,
            named_after: named_after.collect(),
            covered: part.covered,
            deleted: part.deleted.into_iter().filter_map(DataId::new).collect(),
            kept_for,
            hands_over: part.hands_over,
            owners: part.owners,
            first_writes: part.first_writes.map(Box::new),
            given_up: pb::CopyEvent::read_all(&part.given_up),
        }
    }
}

impl From<&DataMarks> for pb::DataMarks {
    fn from(part: &DataMarks) -> Self {
        let sources = part.sources.iter().map(|(source, mark)| (source.clone(), (*mark).into())).collect();
        let kept_for = part.kept_for.iter().map(ToString::to_string).collect();
        Self {
            sources,
            named_after: part.named_after.iter().map(|(replica, id)| (replica.clone(), id.to_string())).collect(),
            covered: part.covered.clone(),
            deleted: part.deleted.iter().map(|id| id.get()).collect(),
            kept_for,
            hands_over: part.hands_over,
            owners: part.owners.clone(),
            first_writes: part.first_writes.as_deref().cloned(),
            given_up: pb::CopyEvent::list(&part.given_up),
        }
    }
}

impl pb::CopyEvent {
    /// Returns the messages for some events.
    #[must_use]
    pub fn list(events: &CopyEvents) -> Vec<Self> {
        events.iter().map(|(id, &(epoch, index))| Self { id: id.get(), epoch, index }).collect()
    }

    /// Returns the events of the messages that have an id.
    #[must_use]
    pub fn read_all(events: &[Self]) -> CopyEvents {
        events.iter().filter_map(|event| Some((DataId::new(event.id)?, (event.epoch, event.index)))).collect()
    }
}

impl From<pb::DataMark> for DataMark {
    fn from(mark: pb::DataMark) -> Self {
        let content = DataContent::try_from(mark.content).unwrap_or(DataContent::Filled);
        Self { id: DataId::new(mark.id), generation: mark.generation, content }
    }
}

impl From<DataMark> for pb::DataMark {
    fn from(mark: DataMark) -> Self {
        Self { id: mark.id.map_or(0, DataId::get), generation: mark.generation, content: mark.content.into() }
    }
}
