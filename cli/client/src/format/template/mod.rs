//! Implements the part of Go's `text/template` language that `--format` supports. The input values
//! are JSON.
//!
//! [`lexer`] splits the source into tokens, [`parser`] builds the syntax [`tree`], and [`eval`]
//! evaluates it for one row. [`functions`] and [`printf`] contain the functions. [`value`] prints
//! and compares values like Go.
//!
//! *Input and output*: A template is parsed once per command, and evaluated for one JSON object per
//! row. The result is the text for the row, or a [`FormatError`](super::error::FormatError) with
//! the position of the error.
//!
//! *Records and maps*: In Go, an unknown field of a struct is an error, but an unknown key of a map
//! prints `<no value>`. JSON uses objects for both, so this module tells them apart by their keys.
//! If all keys begin with an upper-case letter, as Docker's fields do, the object is a *record* and
//! behaves like a struct. Every other object is a map, for example labels or an empty object. The
//! row itself is always a record.
//!
//! *Invariants*: Parsing and evaluation never panic. There are limits for the nesting depth, the
//! number of evaluation steps, the widths and the length of the output. Each limit has its own
//! error.
//!
//! *Not supported*: `define`, `template` and `block`, because they are useful only in long
//! templates. Methods of Go types are not supported either. To replace them, a row can have *lookup
//! maps*: `{{.Label "k"}}` returns the value of `k` in the lookup map `Label`.
//!
//! *Where to read next*: [`OutputTemplate`], then the files in the order above.

mod compiled;
mod eval;
mod functions;
mod lexer;
mod parser;
mod printf;
#[cfg(test)]
mod tests;
mod tree;
mod value;

pub(crate) use compiled::{OutputTemplate, Row};
pub(crate) use tree::{BranchKind, OperandKind, Pipeline, TemplateNode};
pub(crate) use value::display;
