//! YAML documents as trees in which each node knows its file and line.
//!
//! [`tree`] defines the nodes, [`parse`] reads them and [`write`] prints them. Only [`parse`] uses
//! the YAML library, and it uses only the library's events. Scalars stay texts, because the key
//! decides their type: `0440` is an octal number as a mode, and a text as a variable.

mod parse;
mod tree;
mod write;

pub(crate) use parse::parse;
pub(crate) use tree::{Budget, Map, MergeTag, Node, Value};
pub(crate) use write::write;
