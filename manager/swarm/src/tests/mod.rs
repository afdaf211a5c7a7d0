//! Replays the logs that were recorded at each feature level, and lets their states rise.
//!
//! These tests guard the frozen rules of the crate `skep-manager-state`. They are here, because a leader's rules about
//! data have written a part of each log, and judge the state after a rise.

mod claims;
mod log;
mod rise;
