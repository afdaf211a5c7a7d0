//! Parses and formats byte sizes, CPU counts and durations. Also contains functions that shorten or
//! sort ids and names.
//!
//! *Invariants*: Numbers are parsed exactly, without floats. For example, `0.1` CPU is exactly
//! 100,000,000 billionths of a CPU. If [`go_duration`] formats a duration of at least one
//! millisecond, [`parse_duration`] returns the same duration. A number that does not fit in 63 bits
//! is rejected, because Docker's API uses signed 64-bit integers.
//!
//! *Where to read next*: [`duration`], [`size`], [`name`].

mod duration;
mod name;
mod size;

pub(crate) use duration::{ago, go_duration, human_duration, parse_duration};
pub(crate) use name::{ellipsis, natural_cmp, short_id};
pub(crate) use size::{binary_size, decimal_size, parse_cpus, parse_size};
