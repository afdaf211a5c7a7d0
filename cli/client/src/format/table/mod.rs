//! Formats the output of `ls` and `ps`: a table, a list of ids, JSON lines, or the output of a
//! template for each row.
//!
//! *Owns* the meaning of `--format` and `-q` for listings. [`listing`] creates the text, [`header`]
//! finds the header for `table TEMPLATE`, [`tabs`] aligns the columns, and [`fit`] makes the table
//! narrower for a small terminal.
//!
//! *Input and output*: The caller passes a [`Listing`] with the default columns and the rows. The
//! rows have Docker's field names. The result is the whole text of the output.
//!
//! *Invariants*: The header does not depend on the rows, so an empty listing has a header, too. A
//! cell of the default table contains no line break.
//!
//! *Why does the caller shorten the values, and not this module?* `--no-trunc` applies to template
//! output as well as to the table. Both are created from the same rows, so the rows must already
//! contain either the short or the complete values.
//!
//! *Where to read next*: [`listing`], then [`template`](super::template).

mod fit;
mod header;
mod listing;
mod tabs;

pub(crate) use listing::{Column, Format, Listing};
pub use tabs::align;
pub(crate) use tabs::align_wide;
