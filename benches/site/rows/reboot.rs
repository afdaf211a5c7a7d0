//! The reboot of all machines with one command, and what the visitors notice of it.

use std::time::{Duration, Instant};

use super::{Finding, Line, Row, Timing, time_text};
use crate::Result;
use crate::cluster::NODES;
use crate::machine::hostname;
use crate::reboots::Reboot;
use crate::shop::Part;
use crate::site::Site;
use crate::visitors::{Outcome, Store, Visit};

pub(super) const ROW: Row = Row {
    name: "reboot",
    timing: Timing::Alone,
    lines: &[Line { title: "reboot of all machines", limit: "one command; no request for a replicated service fails" }],
    measure,
};

const REPLICATED: [Part; 3] = [Part::Api, Part::Web, Part::Admin];

fn measure(site: &Site) -> Result<Vec<Finding>> {
    let begun = Instant::now();
    let ended = site.cluster.command(&[], "node reboot")?;
    let result = format!("exit {} after {}", ended.code, time_text(ended.time));
    if ended.code != 0 {
        return Ok(vec![Finding { measured: result, holds: false }]);
    }
    REPLICATED.into_iter().try_for_each(|part| site.visitors.wait_for_answers(part))?;
    site.visitors.wait_for_write(Store::Postgres)?;
    let reboots = site.reboots.since(begun);
    let visits = counted_visits(site, begun, &reboots);
    let failures = visits.iter().filter(|visit| visit.has_failed()).count();
    let outage = time_text(longest_outage(site, begun));
    let mut parts = vec![
        result,
        format!("{failures} of {} requests fail", visits.len()),
        format!("PostgreSQL takes no write for {outage}"),
    ];
    let wrong_boots = wrong_boots(&reboots);
    let holds = failures == 0 && wrong_boots.is_empty();
    parts.extend(wrong_boots);
    Ok(vec![Finding { measured: parts.join("; "), holds }])
}

/// Describes each machine that has not booted exactly once.
fn wrong_boots(reboots: &[Reboot]) -> Vec<String> {
    let counts = (0..NODES).map(|node| (hostname(node), reboots.iter().filter(|reboot| reboot.node == node).count()));
    counts.filter(|(_, count)| *count != 1).map(|(name, count)| format!("{name} has booted {count} times")).collect()
}

/// Returns the requests for the replicated parts, except those that a browser would send to the next address.
fn counted_visits(site: &Site, since: Instant, reboots: &[Reboot]) -> Vec<Visit> {
    let mut visits = REPLICATED.map(|part| site.visitors.visits_since(part, since)).concat();
    for reboot in reboots {
        // An error page is an answer too, and counts even if its request has begun before the first answer.
        let is_new_answer = |visit: &Visit| visit.outcome != Outcome::NoAnswer && visit.ended() >= reboot.booted;
        let answers = visits.iter().filter(|visit| visit.node == reboot.node && is_new_answer(visit));
        let away = reboot.begun..answers.map(Visit::ended).min().unwrap_or_else(Instant::now);
        visits.retain(|visit| visit.node != reboot.node || !away.contains(&visit.begun) || is_new_answer(visit));
    }
    visits
}

/// Returns the longest time in which PostgreSQL has acknowledged no write of any writer.
fn longest_outage(site: &Site, since: Instant) -> Duration {
    let receipts = site.visitors.receipts(Store::Postgres);
    let mut moments = vec![since];
    moments.extend(receipts.iter().map(|receipt| receipt.ended).filter(|ended| *ended >= since));
    moments.array_windows().map(|[earlier, later]| *later - *earlier).max().unwrap_or_default()
}
