//! Represents YAML documents as trees. Each tree node stores its file and line.
//!
//! [`tree`] defines the tree nodes, [`parse`] builds them from [`tokens`], and [`write`] prints them
//! with serde_yaml. Scalars are stored as strings, because their type depends on the key. For
//! example, `0440` is a number in a file mode, but a string in a command. [`scalar`] finds the type.
//!
//! Docker's parser descends from libyaml, which accepts layouts that YAML 1.2 forbids. So the
//! tokens come from libyaml, too ([`sys`]).

mod parse;
mod scalar;
mod sys;
mod tokens;
mod tree;
mod write;

pub(crate) use parse::parse;
pub(crate) use scalar::{TEXT_MAPS, TypedScalar};
pub(crate) use tree::{ENTRY_BYTES, MAP_BYTES, Map, MemoryBudget, MergeTag, Value, YamlNode};
pub use write::compose_text;
pub(crate) use write::write;
