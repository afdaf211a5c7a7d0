//! The tree of a YAML document, and the memory limit for such trees.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::remark::{Place, Result};

/// Maximum memory for the YAML trees of one project, in bytes. A project that needs more is
/// refused. Large real projects need one megabyte.
const PROJECT_BYTES_MAX: usize = 64 << 20;

/// The memory of a small mapping in bytes. A B-tree allocates room for eleven entries at once.
pub(crate) const MAP_BYTES: usize = 1 << 10;

/// The memory of an entry of a large mapping in bytes, without its texts.
pub(crate) const ENTRY_BYTES: usize = 2 * size_of::<YamlNode>();

/// The entries of a mapping.
pub(crate) type Map = BTreeMap<String, YamlNode>;

/// A YAML value with its source file and line. For a value in a mapping, this is the line of its
/// key.
#[derive(Clone, Debug)]
pub(crate) struct YamlNode {
    pub(crate) place: Place,
    pub(crate) value: Value,
    pub(crate) tag: MergeTag,
}

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Null,
    /// A scalar. `is_plain` means that the scalar has no quotes, so other programs may read it as a
    /// number.
    Text {
        text: String,
        is_plain: bool,
    },
    List(Vec<YamlNode>),
    Map(Map),
}

/// Decides how a value is merged with the value from an earlier file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MergeTag {
    Merge,
    /// `!reset`: the key is removed.
    Reset,
    /// `!override`: the earlier value is replaced.
    Override,
}

impl YamlNode {
    pub(crate) fn new(place: &Place, value: Value) -> Self {
        Self { place: place.clone(), value, tag: MergeTag::Merge }
    }

    pub(crate) fn from_text(place: &Place, text: impl Into<String>) -> Self {
        Self::new(place, Value::Text { text: text.into(), is_plain: false })
    }

    /// Creates a mapping with string values. Pairs with an empty value are omitted.
    pub(crate) fn from_pairs(place: &Place, pairs: &[(&str, &str)]) -> Self {
        let given = pairs.iter().filter(|(_, text)| !text.is_empty());
        Self::new(
            place,
            Value::Map(given.map(|(key, text)| ((*key).to_owned(), Self::from_text(place, *text))).collect()),
        )
    }

    pub(crate) fn text(&self) -> Option<&str> {
        if let Value::Text { text, .. } = &self.value { Some(text) } else { None }
    }

    pub(crate) fn map(&self) -> Option<&Map> {
        if let Value::Map(map) = &self.value { Some(map) } else { None }
    }

    pub(crate) fn map_mut(&mut self) -> Option<&mut Map> {
        if let Value::Map(map) = &mut self.value { Some(map) } else { None }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        self.map()?.get(key)
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        self.map_mut()?.get_mut(key)
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Self> {
        self.map_mut()?.remove(key)
    }

    /// Returns the string value of a key, or an empty string if there is none.
    pub(crate) fn text_of(&self, key: &str) -> &str {
        self.get(key).and_then(Self::text).unwrap_or_default()
    }

    /// Sets a key of a mapping. Does nothing if the node is not a mapping.
    pub(crate) fn insert(&mut self, key: &str, node: Self) {
        if let Some(map) = self.map_mut() {
            map.insert(key.to_owned(), node);
        }
    }

    /// Returns the items of a list, or the values of a mapping.
    pub(crate) fn children_mut(&mut self) -> Vec<&mut Self> {
        match &mut self.value {
            Value::List(items) => items.iter_mut().collect(),
            Value::Map(map) => map.values_mut().collect(),
            Value::Null | Value::Text { .. } => Vec::new(),
        }
    }

    /// Returns the approximate memory of the tree in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.value {
                Value::Null => 0,
                Value::Text { text, .. } => text.len(),
                Value::List(items) => items.iter().map(Self::bytes).sum(),
                Value::Map(map) => {
                    map.iter().fold(MAP_BYTES, |sum, (key, node)| sum + size_of::<Self>() + key.len() + node.bytes())
                }
            }
    }
}

/// Counts the memory that a project has used.
#[derive(Debug, Default)]
pub(crate) struct MemoryBudget {
    used: usize,
    deadline: Option<Instant>,
}

impl MemoryBudget {
    /// Returns a budget that also ends at the deadline. Some small files need much time instead of memory.
    pub(crate) fn until(deadline: Option<Instant>) -> Self {
        Self { used: 0, deadline }
    }

    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// Adds `bytes` to the used memory. Fails if the project becomes too large.
    pub(crate) fn spend(&mut self, bytes: usize, place: &Place) -> Result<()> {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(place.error("reading the files takes too long; use shorter lists, or split the stack"));
        }
        self.used = self.used.saturating_add(bytes);
        if self.used > PROJECT_BYTES_MAX {
            let max = PROJECT_BYTES_MAX >> 20;
            let advice = "use fewer aliases and variables, or split the stack";
            return Err(place.error(format!("the files grow to more than {max} MiB; {advice}")));
        }
        Ok(())
    }

    /// Returns a copy of a tree, and adds its size to the used memory.
    pub(crate) fn copy(&mut self, node: &YamlNode, place: &Place) -> Result<YamlNode> {
        self.spend(node.bytes(), place)?;
        Ok(node.clone())
    }
}
