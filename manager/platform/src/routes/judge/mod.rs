//! Decides from requests and probes whether a release works.
//!
//! - **Owns** the findings about open releases, which exist only in the leader's memory.
//!   The orchestrator and the stacks wait for the findings, and act on them.
//! - **Requests.** The access logs are sorted into those of the old and of the new version ([`visits`]). One rule
//!   compares their shares of failures ([`statistic`]).
//! - **Probes.** The node of a task asks it for the path of each route, before the change and
//!   at each later stage. So a release is also judged without visitors.
//! - **Invariants.** A release without a failure waits only for its probes, and behind a proxy for a few requests.
//!   Each wait has a bound. A route that has failed before the change, or that the change cannot reach ([`scope`]), causes no rollback. A silent
//!   node fails no release.
//! - **Leader change.** The first probes are stored before an old task may stop. A new leader judges by them, and by
//!   the requests that the logs still have.
//!
//! | | threshold |
//! |---|---|
//! | the old version | Its last 500 requests on each of the eight nodes that were visited last, and those during the release. |
//! | an earlier release | Its requests are not counted, but a page from that time shows that a path has worked. |
//! | the route fails | Its share of failures has doubled, by 2 to 25 points, with three failures and Fisher's p < 0.001. |
//! | a path fails | It had answers, and fails each request, with three failures and the same p on its own counts. |
//! | a rare path fails | The old version has answered all its requests or the last three, and the new one fails its first ten. |
//! | no evidence | A path that the old version has failed the last time, or twice in its last 20 requests. |
//! | a hang | The client leaves after 2 s, or the request is open 10 s longer than the longest answer of its path. |
//! | a slow path | It has no hangs. The edge decides that by most of its answers (`agent/edge/src/site/habits.rs`). |
//! | a start | Silence, 502 and 503 count only after a task's first answer, or after a minute ([`starts`]). |
//! | a burst or warm-up | Failures within 5 s; without both versions side by side, also the 10 s after the first one. |
//! | a doubt ends | After 50 answers in a row, 10 s with only answers, 30 s without a request, or a minute. |
//! | a path in doubt | While it only fails or hangs, it holds the release for up to five minutes. |
//! | a probe fails | After three results in 10 s. A 503 has a further minute, and a missing task ten. |
//!
//! A probe follows redirects within its route. It fails on 5xx, 400, 421, a loop of redirects or
//! silence, and on 404 if the path had a page. A new route fails only without any HTTP response.
//! Probes go directly to the task, so they pass a login and a pause.
//!
//! Read next: [`check`] has the states of a route, [`baseline`] their rules, and [`trial`] the finding. Then `run.rs`.
//! `tests/verdicts.rs` plays a table of good and bad releases.

mod baseline;
mod check;
mod run;
mod scope;
mod starts;
mod statistic;
#[cfg(test)]
mod tests;
mod trial;
mod visits;

pub(super) use run::run;
