//! Parses and formats byte sizes, CPU counts and durations. Also contains functions that shorten or
//! sort ids and names.
//!
//! *Invariants*: A number that does not fit in 63 bits is rejected, because Docker's API uses
//! signed 64-bit integers. The syntax of sizes and durations is defined in [`skep_common`].
//!
//! *Where to read next*: [`duration`], [`size`], [`name`].

mod duration;
mod name;
mod size;

pub(crate) use duration::{ago, parse_duration};
pub use name::short_id;
pub(crate) use name::{counted, ellipsis, natural_cmp};
pub use size::decimal_size;
pub(crate) use size::{binary_size, parse_cpus, parse_size};
pub(crate) use skep_common::duration::{go_duration, human_duration};
