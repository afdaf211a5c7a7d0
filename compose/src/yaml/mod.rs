//! YAML documents as trees in which each node knows its file and line.
//!
//! [`tree`] defines the nodes, [`parse`] reads them and [`write`] prints them. Only [`parse`] uses
//! the YAML library, and it uses only the library's events. Scalars are stored as text, because
//! their type depends on the key. For example, `0440` is an octal number in a file mode, but a text
//! in a variable.

mod parse;
mod tree;
mod write;

pub(crate) use parse::parse;
pub(crate) use tree::{Budget, Map, MergeTag, Node, Value};
pub(crate) use write::write;
