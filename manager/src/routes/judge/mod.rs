//! Decides from requests and probes whether a release works.
//!
//! - **Owns** the findings about open releases, and the history of each service's requests. Both exist only
//!   in the leader's memory. The orchestrator and the stacks wait for the findings, and act on them.
//! - **Requests.** While two versions serve, the edges count the failures of each ([`statistic`]).
//! - **Probes.** The node of a task asks it for the path of each route ([`probes`]), before the change and
//!   at each later stage. So a release is also judged without visitors, and without a second version.
//! - **Visits.** The access logs show other paths that had an answer before, and only fail ([`visits`]).
//! - **Invariants.** A release without a failure waits only for its probes. Each wait has a bound. A route
//!   that has failed before the change causes no rollback. A silent node and a node of an older version fail no release.
//! - **Heirs.** A trial that has not passed goes on after its release. The next one must give those answers again.
//! - **Leader change.** The baseline is stored before an old task may stop. A new leader judges by it, and first
//!   gives the nodes time to connect.
//!
//! Read next: [`trial`], then `run.rs`.

mod probes;
mod run;
mod statistic;
#[cfg(test)]
mod tests;
mod trial;
mod visits;

pub(super) use run::run;
