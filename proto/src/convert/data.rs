//! Converts a node's report on its volumes and paths.

use std::collections::BTreeMap;

use crate::model::{DataKind, NodeData};
use crate::pb;

/// A kind from a newer agent counts as local data, so that no task leaves it behind.
fn kinds(entries: BTreeMap<String, i32>) -> BTreeMap<String, DataKind> {
    let kind = |number| match pb::DataKind::try_from(number).unwrap_or(pb::DataKind::Local) {
        pb::DataKind::Missing => DataKind::Missing,
        pb::DataKind::Empty => DataKind::Empty,
        pb::DataKind::Local => DataKind::Local,
        pb::DataKind::Created => DataKind::Created,
        pb::DataKind::Shared => DataKind::Shared,
        pb::DataKind::Old => DataKind::Old,
    };
    entries.into_iter().map(|(source, number)| (source, kind(number))).collect()
}

fn numbers(entries: &BTreeMap<String, DataKind>) -> BTreeMap<String, i32> {
    let number = |kind: &DataKind| match kind {
        DataKind::Missing => pb::DataKind::Missing,
        DataKind::Empty => pb::DataKind::Empty,
        DataKind::Local => pb::DataKind::Local,
        DataKind::Created => pb::DataKind::Created,
        DataKind::Shared => pb::DataKind::Shared,
        DataKind::Old => pb::DataKind::Old,
    };
    entries.iter().map(|(source, kind)| (source.clone(), number(kind).into())).collect()
}

impl From<pb::NodeData> for NodeData {
    fn from(part: pb::NodeData) -> Self {
        let stacks = part.stacks.into_iter().collect();
        Self { is_complete: part.complete, volumes: kinds(part.volumes), paths: kinds(part.paths), stacks }
    }
}

impl From<&NodeData> for pb::NodeData {
    fn from(part: &NodeData) -> Self {
        let stacks = part.stacks.iter().cloned().collect();
        Self { complete: part.is_complete, volumes: numbers(&part.volumes), paths: numbers(&part.paths), stacks }
    }
}
