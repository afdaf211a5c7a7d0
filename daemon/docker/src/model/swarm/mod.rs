//! The parts of the swarm's API that only Docker's clients need. These files do no I/O.
//! [`skep_api::json`] has the JSON of services, tasks, nodes, configs and secrets.

pub(crate) mod cluster;
pub(crate) mod filter;
pub(crate) mod log;
pub(crate) mod log_sources;
pub(crate) mod network;
#[cfg(test)]
mod tests;
