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
//! contains every field that a template can use, and an empty field is `null`. So a missing field
//! is a mistake in the template, and the error can list the existing fields.
//!
//! *Why write our own template engine?* Scripts written for Docker use Go's `text/template`. No
//! crate prints values like Go. Users need only a small part of the language, so the engine is
//! small.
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
