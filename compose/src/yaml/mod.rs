//! Represents YAML documents as trees. Each tree node stores its file and line.
//!
//! [`tree`] defines the tree nodes, [`parse`] reads them and [`write`] prints them. Only [`parse`]
//! uses the YAML library, and it uses only the parser events. Scalars are stored as strings,
//! because their type depends on the key. For example, `0440` is an octal number in a file mode,
//! but a string in a variable.

mod parse;
mod tree;
mod write;

pub(crate) use parse::parse;
pub(crate) use tree::{Map, MemoryBudget, MergeTag, Value, YamlNode};
pub(crate) use write::write;
