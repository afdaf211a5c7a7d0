//! The parts of `skep service` that concern jobs.
//!
//! [`flags`] has the settings of jobs for `service create` and `service update`. [`wait`] waits for
//! the end of one run. [`runs`] has the commands `service run` and `service runs`.

pub(crate) mod flags;
pub(super) mod runs;
pub(crate) mod wait;
