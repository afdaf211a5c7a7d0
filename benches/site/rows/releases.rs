//! The times of good releases and of a rollback, and what the visitors notice of them.

use std::time::{Duration, Instant};

use super::{Finding, Line, Row, Timing, median, time_text};
use crate::Result;
use crate::shop::{DEPLOY_TIME_MAX, Part, ROLLED_BACK, TIMED_OUT};
use crate::site::{NODE_WITHOUT_DATA, Site};

pub(super) const APP: Row = Row {
    name: "app-release",
    timing: Timing::InTurns,
    lines: &[Line {
        title: "release of the application with the volume",
        limit: "no request fails; visitors wait only for its stop and start, 13 s",
    }],
    measure: app_release,
};

/// The application never ends by itself, so its stop takes the grace period of 10 seconds. The rest is for its start.
const APP_WAIT_MAX: Duration = Duration::from_secs(13);

fn app_release(site: &Site) -> Result<Vec<Finding>> {
    let (mut waits, mut requests, mut failures, mut rollbacks) = (Vec::new(), 0, 0, 0);
    for _ in 0..site.scale.rounds {
        let _turn = site.turn();
        let tag = site.shop.publish()?;
        let begun = Instant::now();
        let ended = site.shop.release(Part::App, tag, DEPLOY_TIME_MAX)?;
        if ended.code == ROLLED_BACK {
            rollbacks += 1;
        } else {
            ended.success()?;
        }
        site.visitors.wait_for_answers(Part::App)?;
        let visits = site.visitors.visits_since(Part::App, begun);
        waits.push(visits.iter().map(|visit| visit.time).max().unwrap_or_default());
        requests += visits.len();
        failures += visits.iter().filter(|visit| visit.has_failed()).count();
    }
    let wait = median(waits);
    let mut measured = format!("{failures} of {requests} requests fail; the longest waits {}", time_text(wait));
    if rollbacks > 0 {
        measured += &format!("; rolled back in {rollbacks} of {} rounds", site.scale.rounds);
    }
    Ok(vec![Finding { measured, holds: failures == 0 && rollbacks == 0 && wait <= APP_WAIT_MAX }])
}

pub(super) const TEN_REPLICAS: Row = Row {
    name: "ten-replicas",
    timing: Timing::InTurns,
    lines: &[Line { title: "release of ten replicas, without the download", limit: "20 s" }],
    measure: |site| timed(site, Duration::from_secs(20), || release_without_download(site, Part::Web)),
};

pub(super) const ROLLBACK: Row = Row {
    name: "rollback",
    timing: Timing::InTurns,
    lines: &[Line { title: "rollback of three replicas", limit: "5 s" }],
    measure: |site| timed(site, Duration::from_secs(5), || release_and_roll_back(site)),
};

/// Compares the median of the rounds with a limit.
fn timed(site: &Site, limit: Duration, round: impl Fn() -> Result<Duration>) -> Result<Vec<Finding>> {
    let in_turn = |_| {
        let _turn = site.turn();
        round()
    };
    let time = median((0..site.scale.rounds).map(in_turn).collect::<Result<_>>()?);
    Ok(vec![Finding { measured: time_text(time), holds: time <= limit }])
}

fn release_without_download(site: &Site, part: Part) -> Result<Duration> {
    Ok(site.shop.release(part, site.shop.publish_and_pull()?, DEPLOY_TIME_MAX)?.success()?.time)
}

/// Returns the time of the rollback.
fn release_and_roll_back(site: &Site) -> Result<Duration> {
    let earlier = site.shop.choose(Part::Admin, site.shop.publish_and_pull()?)?;
    site.shop.prepare()?;
    site.shop.choose(Part::Admin, earlier)?;
    Ok(site.cluster.command(&[], "stack rollback shop")?.success()?.time)
}

pub(super) const MACHINE_OFF: Row = Row {
    name: "machine-off",
    timing: Timing::Alone,
    lines: &[Line { title: "a good release while one machine is off", limit: "exit 0, in 1.5 times the usual time" }],
    measure: machine_off,
};

fn machine_off(site: &Site) -> Result<Vec<Finding>> {
    let usual = release_without_download(site, Part::Api)?;
    let patience = (usual * 2).max(Duration::from_secs(60));
    let finding = |result: String, holds| {
        Ok(vec![Finding { measured: format!("{result}; usually {}", time_text(usual)), holds }])
    };
    site.cluster.cut_power(NODE_WITHOUT_DATA)?;
    site.cluster.wait_for_status(NODE_WITHOUT_DATA, "Down")?;
    let mut times = Vec::new();
    for _ in 0..site.scale.rounds {
        let ended = site.shop.release(Part::Api, site.shop.publish_and_pull()?, patience)?;
        match ended.code {
            0 => times.push(ended.time),
            TIMED_OUT => return finding(format!("more than {} s without a result", patience.as_secs()), false),
            code => return finding(format!("exit {code} after {}", time_text(ended.time)), false),
        }
    }
    let time = median(times);
    finding(format!("exit 0 after {}", time_text(time)), time <= usual * 3 / 2)
}
