//! The death of the machine of PostgreSQL, with `recover_after`.

use std::fs;
use std::ops::Range;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use super::{Finding, Line, Row, Timing, standby, time_text};
use crate::census::RunningContainer;
use crate::data::patient_session;
use crate::machine::{hostname, output};
use crate::site::Site;
use crate::visitors::Store;
use crate::volume::Volume;
use crate::{Result, say, wait_for};

pub(super) const AFTER_30S: Row = Row {
    name: "recover-30s",
    timing: Timing::Alone,
    lines: &[
        Line { title: "with `recover_after: 30s`, the machine of PostgreSQL dies: writes lost", limit: "15 s" },
        Line { title: "the same: outage beyond the set time and PostgreSQL's own replay", limit: "25 s" },
    ],
    measure: |site| measure(site, Duration::from_secs(30), Duration::from_secs(25)),
};

pub(super) const AFTER_2M: Row = Row {
    name: "recover-2m",
    timing: Timing::Alone,
    lines: &[
        Line { title: "with `recover_after: 2m`, the machine of PostgreSQL dies: writes lost", limit: "15 s" },
        Line { title: "the same: outage beyond the set time and PostgreSQL's own replay", limit: "10 s" },
    ],
    measure: |site| measure(site, Duration::from_secs(120), Duration::from_secs(10)),
};

const LOSS_MAX: Duration = Duration::from_secs(15);

/// The machine dies when its newest snapshot has this age, so that no lucky moment hides a loss.
const UNKIND_AGE: Duration = Duration::from_secs(50);

/// It also dies just before the next batch reaches the standby.
const UNKIND_REST: Range<Duration> = Duration::from_millis(9_300)..Duration::from_millis(9_800);

/// It dies after this time anyway, if the snapshots are more frequent.
const UNKIND_WAIT_MAX: Duration = Duration::from_secs(120);

/// The row waits this long beyond the set time for the database.
const PATIENCE: Duration = Duration::from_secs(240);

fn measure(site: &Site, set_time: Duration, outage_max: Duration) -> Result<Vec<Finding>> {
    site.shop.set_recover_after(set_time)?;
    site.shop.prepare()?;
    let node = postgres(site)?.node;
    let app_node = site.cluster.ask("service ps --filter desired-state=running --format {{.Node}} shop_app")?;
    site.visitors.wait_for_write(Store::Postgres)?;
    wait_for_unkind_moment(site, node)?;
    let death = Instant::now();
    site.cluster.cut_power(node)?;
    let dead = Instant::now();
    let first_write = loop {
        if let Some(write) = site.visitors.first_write_since(Store::Postgres, dead) {
            break write;
        }
        if death.elapsed() > set_time + PATIENCE {
            site.cluster.command(&[], "problems")?;
            let outage = format!("more than {}", time_text(PATIENCE));
            return Ok(["no recovery".to_owned(), outage].map(|measured| Finding { measured, holds: false }).into());
        }
        sleep(Duration::from_millis(500));
    };
    site.cluster.command(&[], "service ps --no-trunc shop_postgres")?;
    let (outage, replay) = (first_write.ended - death, replay_time(site)?);
    let beyond = outage.saturating_sub(set_time + replay);
    let lost = site.visitors.take_lost(site, Store::Postgres)?;
    let loss = lost.first().map_or(Duration::ZERO, |oldest| death.saturating_duration_since(oldest.ended));
    // An earlier recovery may have brought PostgreSQL to the machine of the uploads.
    if app_node.trim() == hostname(node) {
        site.visitors.take_lost(site, Store::Uploads)?;
    }
    check_database(site)?;
    let outage = format!("{}, of {} in all", time_text(beyond), time_text(outage));
    Ok(vec![
        Finding { measured: format!("{}, {} transactions", time_text(loss), lost.len()), holds: loss <= LOSS_MAX },
        Finding { measured: outage, holds: beyond <= outage_max },
    ])
}

fn postgres(site: &Site) -> Result<RunningContainer> {
    wait_for("PostgreSQL", || Ok(site.cluster.containers("postgres").pop().ok_or("it does not run")?))
}

/// Fails if a table or an index is damaged, or if a second PostgreSQL runs.
fn check_database(site: &Site) -> Result<()> {
    let [server] = &site.cluster.containers("postgres")[..] else { return Err("PostgreSQL does not run once".into()) };
    let script = "PGPASSWORD=$(cat /run/secrets/password) /usr/lib/postgresql/*/bin/pg_amcheck -h /tmp -U postgres \
                  --install-missing --heapallindexed";
    let mut command = Command::new("nsenter");
    command.args(["--mount", "--root", "--target", &server.pid.to_string(), "/bin/sh", "-c", script]);
    output(&mut command).map(|_| say("pg_amcheck has found no damage."))
}

fn wait_for_unkind_moment(site: &Site, node: usize) -> Result<()> {
    standby::wait_until_current(site);
    let age = || Ok(Volume::Postgres.newest_snapshot(site.cluster, node)?.age());
    // The line is new, or the volume was just restored. So the schedule may not have caught up. If the
    // snapshot fails, the row shows what that costs.
    if let Err(error) = Volume::Postgres.save(site.cluster, node) {
        say(&format!("The row goes on without a new snapshot: {error}"));
    }
    let begun = Instant::now();
    while wait_for("the list of snapshots", age)? < UNKIND_AGE && begun.elapsed() < UNKIND_WAIT_MAX {
        sleep(Duration::from_secs(2));
    }
    let (begun, is_early) = (Instant::now(), |rest: Duration| !UNKIND_REST.contains(&rest));
    while standby::rest_time(site).is_some_and(is_early) && begun.elapsed() < UNKIND_WAIT_MAX {
        sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Returns the time from the start of PostgreSQL until it was ready, when it last wrote `postmaster.pid`.
fn replay_time(site: &Site) -> Result<Duration> {
    let query = "SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint";
    let rows = site.as_client(|| wait_for("the start time of PostgreSQL", || patient_session()?.sql(query)))?;
    let started = SystemTime::UNIX_EPOCH + Duration::from_millis(rows.concat().parse()?);
    let file = format!("/proc/{}/root/var/lib/postgresql/data/main/postmaster.pid", postgres(site)?.pid);
    Ok(fs::metadata(file)?.modified()?.duration_since(started)?)
}
