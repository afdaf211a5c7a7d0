//! Converts values to the text that the commands print.
//!
//! *Owns* the formats of the output, which are the same as Docker's: tables, templates, progress,
//! `inspect` and units. It also parses sizes, durations, numbers of CPUs, and the values of
//! `--format` and `--filter`.
//!
//! *Input and output*: The functions get [`serde_json::Value`] objects with Docker's field names,
//! and text from the user such as a template. They return a `String`, or a
//! [`FormatError`](error::FormatError). They never read the clock, the terminal or the cluster.
//!
//! *Invariants*: No input causes a panic. The same values always give the same text. Each row
//! contains every field that a template can use; an empty field is `null`. So if a template uses a
//! field that is not in the row, the template is wrong. The error message can then list the valid
//! fields.
//!
//! *Why write our own template engine?* Scripts written for Docker use Go's `text/template`, and no
//! existing crate prints values in the same way as Go. Our engine is small, because users need only
//! a small part of the template language.
//!
//! *Where to read next*: [`table`] (`ls` and `ps`), [`template`] (the template language),
//! [`inspect`], [`progress`] (commands that wait), [`words`] (names of states), [`units`],
//! [`filter`].

pub(crate) mod error;
pub(crate) mod filter;
pub(crate) mod inspect;
pub(crate) mod progress;
pub(crate) mod table;
pub(crate) mod template;
pub(crate) mod units;
pub(crate) mod words;
