//! What a standby costs PostgreSQL.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use super::{Finding, Line, Row, Timing, time_text};
use crate::cluster::NODES;
use crate::data::{patient_session, scatter};
use crate::site::Site;
use crate::visitors::Store;
use crate::volume::Volume;
use crate::{Result, say};

pub(super) const ROW: Row = Row {
    name: "standby-cost",
    timing: Timing::Alone,
    lines: &[
        Line { title: "with a standby, the site's transactions: the slowest 1%, and the slowest", limit: "250 ms" },
        Line {
            title: "the same: transactions a second of a client that never rests",
            limit: "none; the aim is 3% fewer",
        },
    ],
    measure,
};

/// Each measurement has six rounds of the standby, and two checkpoints.
const SPAN: Duration = Duration::from_secs(60);

const SLOWEST_MAX: Duration = Duration::from_millis(250);

/// A row goes on without a standby after this time.
const FILL_TIME_MAX: Duration = Duration::from_secs(600);

struct Speed {
    slow: Duration,
    slowest: Duration,
    per_second: f64,
}

fn measure(site: &Site) -> Result<Vec<Finding>> {
    let without = speed(site)?;
    site.shop.set_recover_after(Duration::from_secs(120))?;
    site.shop.prepare()?;
    wait_until_current(site);
    let with = speed(site)?;
    let times = |it: &Speed| format!("{} and {}", time_text(it.slow), time_text(it.slowest));
    Ok(vec![
        Finding {
            measured: format!("{}; {} without", times(&with), times(&without)),
            holds: with.slowest <= SLOWEST_MAX,
        },
        Finding { measured: format!("{:.0}; {:.0} without", with.per_second, without.per_second), holds: true },
    ])
}

fn speed(site: &Site) -> Result<Speed> {
    site.visitors.wait_for_write(Store::Postgres)?;
    let start = Instant::now();
    sleep(SPAN);
    let receipts = site.visitors.receipts(Store::Postgres).into_iter().filter(|it| it.begun >= start);
    let mut times = Vec::from_iter(receipts.map(|it| it.ended - it.begun));
    times.sort();
    let slowest = *times.last().ok_or("PostgreSQL has taken no write")?;
    let count = site.as_client(|| {
        let (mut session, start, mut count) = (patient_session()?, Instant::now(), 0_u32);
        let first = SystemTime::UNIX_EPOCH.elapsed()?.as_secs() << 20;
        while start.elapsed() < SPAN {
            let id = scatter(first + u64::from(count)) % site.scale.accounts;
            session.sql(&format!("UPDATE accounts SET balance = balance + 1 WHERE id = {id}"))?;
            count += 1;
        }
        Ok(count)
    })?;
    Ok(Speed { slow: times[times.len() * 99 / 100], slowest, per_second: f64::from(count) / SPAN.as_secs_f64() })
}

/// Waits until all standbys are current. A binary without standbys has no such field.
pub(super) fn wait_until_current(site: &Site) {
    let begun = Instant::now();
    while let Ok(states) = site.cluster.ask("volume ls --cluster --filter state=current --format {{.StandbyState}}") {
        if states.lines().all(|state| state == "current") || begun.elapsed() > FILL_TIME_MAX {
            return say(&format!(
                "After {}, the standbys are: {}.",
                time_text(begun.elapsed()),
                states.trim().replace('\n', ", ")
            ));
        }
        sleep(Duration::from_secs(2));
    }
}

/// Returns the time since the standby of PostgreSQL has got its last batch.
pub(super) fn rest_time(site: &Site) -> Option<Duration> {
    let folders = (0..NODES).flat_map(|node| fs::read_dir(site.cluster.disk(node).join("volumes/.standbys"))).flatten();
    let moments = folders.flatten().map(|folder| folder.path().join("moment"));
    let own = moments.filter(|path| fs::read_to_string(path).is_ok_and(|text| text.contains(Volume::Postgres.name())));
    own.filter_map(|path| path.metadata().ok()?.modified().ok()?.elapsed().ok()).min()
}
