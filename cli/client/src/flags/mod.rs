//! Parsers for individual flag values. These files do no I/O.

pub(crate) mod disks;
pub(crate) mod env;
pub(crate) mod files;
pub(crate) mod health;
pub(crate) mod labels;
pub(crate) mod limits;
pub(crate) mod mounts;
pub(crate) mod placement;
pub(crate) mod ports;
pub(crate) mod since;
pub(crate) mod values;
pub(crate) mod words;
