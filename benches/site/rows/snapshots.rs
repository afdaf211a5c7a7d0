//! The default snapshots of PostgreSQL and of the uploads: their pause, their period, their reads and their room.
//!
//! The row watches two periods of the schedule. Near the end of each, it takes its turn, so that no release
//! disturbs the clients or adds to the reads. If the schedule misses the limit, the row asks for the snapshot.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant, SystemTime};

use super::{Finding, Line, Row, Timing, time_text};
use crate::cluster::NODES;
use crate::data::{patient_session, scatter};
use crate::http::Browser;
use crate::machine::output;
use crate::shop::Part;
use crate::site::Site;
use crate::volume::{Snapshot, Volume};
use crate::{Result, in_parallel, join, time_of_day, wait_for};

pub(super) const ROW: Row = Row {
    name: "snapshots",
    timing: Timing::Background,
    lines: &[
        Line { title: "longest pause of PostgreSQL in default snapshots", limit: "250 ms" },
        Line { title: "longest pause of the uploads' server in default snapshots", limit: "250 ms" },
        Line { title: "time between two snapshots of PostgreSQL", limit: "6 minutes" },
        Line { title: "time between two snapshots of the uploads", limit: "6 minutes" },
        Line { title: "bytes that a snapshot of PostgreSQL reads", limit: "3 times what it stores" },
        Line { title: "bytes that a snapshot of the uploads reads from the disk", limit: "3 times what it stores" },
        Line { title: "room on the holder of PostgreSQL after a day in fast motion", limit: "3 times the volume" },
    ],
    measure,
};

const PAUSE_MAX: Duration = Duration::from_millis(250);
const PERIOD_MAX: Duration = Duration::from_secs(6 * 60);
const READ_FACTOR_MAX: u64 = 3;
const ROOM_FACTOR_MAX: u64 = 3;

/// The first period follows a snapshot without changes, so only the second one shows the lasting pace.
const PERIODS: usize = 2;

/// The row asks for its turn this long after a snapshot. The schedule takes at least five minutes, and the
/// turn of another row may take 90 seconds.
const TURN_AFTER: Duration = Duration::from_secs(210);

/// Time between two requests of a client that measures a pause.
const PROBE_PERIOD: Duration = Duration::from_millis(10);

/// The fast motion has this many rounds. Together, their snapshots add more than three times the volume.
const FAST_ROUNDS: u64 = 12;

/// Each round changes one in this many accounts, which takes the visitors 40 minutes.
const ACCOUNTS_PER_CHANGE: u64 = 60;

/// Time between two looks at the room.
const ROOM_PERIOD: Duration = Duration::from_millis(200);

/// Skep gives a smaller volume this much room. That only counts with `--small`.
const ROOM_BYTES_MIN: u64 = 2_000_000_000;

/// How a volume has got its next snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Arrival {
    /// The schedule has taken it, this long after the one before.
    Scheduled(Duration),
    /// The row has asked for it.
    Late,
    /// The row has asked for it, and it has failed.
    Failed,
}

/// One snapshot of a volume.
#[derive(Clone, Copy, Debug)]
struct Observation {
    arrival: Arrival,
    /// The longest wait of a client.
    pause: Duration,
    /// The bytes that the daemon of the volume has read, and those of them that came from its disk.
    read: u64,
    disk_read: u64,
    /// The bytes of the new files on the holder.
    stored: u64,
}

fn measure(site: &Site) -> Result<Vec<Finding>> {
    let (mut postgres, mut uploads) = (Vec::new(), Vec::new());
    for _ in 0..PERIODS {
        let before = in_parallel(Volume::LARGE, |volume| newest(site, volume))?;
        sleep(TURN_AFTER.saturating_sub(before.iter().map(Snapshot::age).max().unwrap_or_default()));
        let _turn = site.turn();
        let seen = in_parallel(Volume::LARGE, |volume| observe(site, volume))?;
        postgres.push(seen[0]);
        uploads.push(seen[1]);
    }
    let times = [pause, period].into_iter().flat_map(|finding| [finding(&postgres), finding(&uploads)]);
    // For small files, most other reads are those of the tracker's own list in the page cache, and of `/proc`.
    Ok(times.chain([reads(&postgres, |it| it.read), reads(&uploads, |it| it.disk_read), room(site)?]).collect())
}

fn newest(site: &Site, volume: Volume) -> Result<Snapshot> {
    wait_for("the list of snapshots", || volume.newest_snapshot(site.cluster, volume.first_node()))
}

/// Waits for the next snapshot of a volume, and measures it.
fn observe(site: &Site, volume: Volume) -> Result<Observation> {
    let (last, begun) = (newest(site, volume)?, SystemTime::now());
    let daemon = site.cluster.machine(volume.first_node()).daemon_pid()?;
    let read_before = read_bytes(daemon)?;
    let has_ended = AtomicBool::new(false);
    let (arrival, pause) = thread::scope(|scope| {
        let probe = scope.spawn(|| probe(site, volume, &has_ended));
        let arrival = wait_for_snapshot(site, volume, &last);
        has_ended.store(true, Ordering::Relaxed);
        (arrival, join(probe))
    });
    let read_after = read_bytes(daemon)?;
    let [read, disk_read] = [0, 1].map(|kind| read_after[kind] - read_before[kind]);
    let stored = held_bytes(site, &last, begun)?;
    let seen = Observation { arrival: arrival?, pause: pause?, read: read.max(disk_read), disk_read, stored };
    site.cluster.log(&format!("{} {}: {seen:?}", time_of_day(), volume.name()));
    Ok(seen)
}

fn wait_for_snapshot(site: &Site, volume: Volume, last: &Snapshot) -> Result<Arrival> {
    let node = volume.first_node();
    let scheduled = || -> Result<Option<Arrival>> {
        let all = wait_for("the list of snapshots", || volume.snapshots(site.cluster, node))?;
        let next = all.into_iter().find(|next| next.is_scheduled && next.created > last.created);
        Ok(next.and_then(|next| next.created.duration_since(last.created).ok()).map(Arrival::Scheduled))
    };
    while last.age() <= PERIOD_MAX {
        if let Some(arrival) = scheduled()? {
            return Ok(arrival);
        }
        sleep(Duration::from_secs(5));
    }
    let asked = volume.save(site.cluster, node);
    // A scheduled snapshot may have begun in time.
    Ok(scheduled()?.unwrap_or(if asked.is_ok() { Arrival::Late } else { Arrival::Failed }))
}

/// Sends requests that need no disk to the server of a volume. Returns the longest wait for an answer.
fn probe(site: &Site, volume: Volume, has_ended: &AtomicBool) -> Result<Duration> {
    if volume == Volume::Postgres {
        let mut open = None;
        let query = move || {
            let mut session = open.take().map_or_else(patient_session, Ok)?;
            session.sql("SELECT 1")?;
            open = Some(session);
            Ok(())
        };
        site.as_client(|| Ok(longest_wait(query, has_ended)))
    } else {
        let mut browser = Browser::new(volume.first_node(), Part::App.host());
        site.as_visitor(|| Ok(longest_wait(|| browser.get("/")?.success().map(drop), has_ended)))
    }
}

/// Repeats a request, and returns the longest wait for a success.
fn longest_wait(mut request: impl FnMut() -> Result<()>, has_ended: &AtomicBool) -> Duration {
    // The first request also opens the connection, so it does not count.
    drop(request());
    let (mut longest, mut waits_since) = (Duration::ZERO, Instant::now());
    while !has_ended.load(Ordering::Relaxed) {
        let has_answer = request().is_ok();
        longest = longest.max(waits_since.elapsed());
        sleep(PROBE_PERIOD);
        if has_answer {
            waits_since = Instant::now();
        }
    }
    longest
}

/// Returns the bytes that a process has read with system calls, and from disks. *Source:* `proc_pid_io(5)`.
fn read_bytes(pid: u32) -> Result<[u64; 2]> {
    let text = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let number = |key| -> Result<u64> {
        Ok(text.lines().find_map(|line| line.strip_prefix(key)).ok_or("the kernel counts no reads")?.parse()?)
    };
    Ok([number("rchar: ")?, number("read_bytes: ")?])
}

/// Returns the bytes of the files that the nodes have added to the repository of a snapshot since a moment.
fn held_bytes(site: &Site, snapshot: &Snapshot, since: SystemTime) -> Result<u64> {
    let folder = |node| site.cluster.disk(node).join("backups").join(&snapshot.repository);
    let folders = Vec::from_iter((0..NODES).map(folder).filter(|folder| folder.is_dir()));
    if folders.is_empty() {
        return Err(format!("no node has the folder backups/{}", snapshot.repository).into());
    }
    folders.iter().map(|folder| bytes_in(folder, since)).sum()
}

/// Returns the size of the files below a folder that were written since a moment.
fn bytes_in(folder: &Path, since: SystemTime) -> Result<u64> {
    let since = format!("@{}", since.duration_since(SystemTime::UNIX_EPOCH)?.as_secs());
    let select = ["-ignore_readdir_race", "-type", "f", "-newermt", &since, "-printf", "%s\n"];
    output(Command::new("find").arg(folder).args(select))?.lines().map(|size| Ok(size.parse::<u64>()?)).sum()
}

fn pause(seen: &[Observation]) -> Finding {
    let longest = seen.iter().map(|it| it.pause).max().unwrap_or_default();
    Finding { measured: time_text(longest), holds: longest <= PAUSE_MAX }
}

fn period(seen: &[Observation]) -> Finding {
    let worst = seen.iter().map(|it| it.arrival).max().unwrap_or(Arrival::Failed);
    let measured = match worst {
        Arrival::Scheduled(time) => format!("{:.1} minutes", time.as_secs_f64() / 60.0),
        Arrival::Late => "more than 6 minutes".to_owned(),
        Arrival::Failed => "more than 6 minutes, and a requested snapshot fails".to_owned(),
    };
    Finding { measured, holds: worst <= Arrival::Scheduled(PERIOD_MAX) }
}

fn reads(seen: &[Observation], read: fn(&Observation) -> u64) -> Finding {
    let mean = |bytes: fn(&Observation) -> u64| seen.iter().map(bytes).sum::<u64>() / seen.len() as u64;
    let (read, stored) = (mean(read), mean(|it| it.stored));
    let measured = format!("{} times: {} MB for {} MB", ratio_text(read, stored), read / 1_000_000, stored / 1_000_000);
    Finding { measured, holds: read <= stored * READ_FACTOR_MAX }
}

/// Returns the most room that the snapshots of PostgreSQL take at any time, while they come in fast motion.
fn room(site: &Site) -> Result<Finding> {
    let _turn = site.turn();
    let (first, has_ended) = (newest(site, Volume::Postgres)?, AtomicBool::new(false));
    let relabel = |flag, label| {
        let mut command = site.cluster.machine(0).skep_command(&["service", "update", flag, label, "shop_postgres"])?;
        output(&mut command)
    };
    let watch = || -> Result<u64> {
        let mut peak = 0;
        while !has_ended.load(Ordering::Relaxed) {
            peak = peak.max(held_bytes(site, &first, SystemTime::UNIX_EPOCH)?);
            sleep(ROOM_PERIOD);
        }
        Ok(peak)
    };
    // Snapshots that a user asks for do not count against the budget, so the schedule must take them.
    relabel("--label-add", "skep.backup=schedule=@every 10s")?;
    let (size, peak) = thread::scope(|scope| {
        let watcher = scope.spawn(watch);
        let size = (0..FAST_ROUNDS).try_fold(0, |size, round| fast_round(site, round).map(|now| now.max(size)));
        has_ended.store(true, Ordering::Relaxed);
        (size, join(watcher))
    });
    relabel("--label-rm", "skep.backup")?;
    let (size, peak) = (size?, peak?);
    let measured = format!("{} times: {} MB for {} MB", ratio_text(peak, size), peak / 1_000_000, size / 1_000_000);
    Ok(Finding { measured, holds: peak <= ROOM_BYTES_MIN.max(size * ROOM_FACTOR_MAX) })
}

/// Changes scattered accounts, and waits for a snapshot that has them. Returns the size of the volume.
fn fast_round(site: &Site, round: u64) -> Result<u64> {
    let accounts = site.scale.accounts;
    let count = accounts / ACCOUNTS_PER_CHANGE;
    let ids = Vec::from_iter((0..count).map(|number| (scatter(!(round * count + number)) % accounts).to_string()));
    site.as_client(|| {
        let mut session = patient_session()?;
        // Short transactions keep no visitor waiting for a row.
        for part in ids.chunks(500) {
            session.sql(&format!("UPDATE accounts SET balance = balance + 1 WHERE id IN ({})", part.join(",")))?;
        }
        session.sql("CHECKPOINT").map(drop)
    })?;
    let changed = SystemTime::now();
    while newest(site, Volume::Postgres)?.created < changed {
        if changed.elapsed()? > PERIOD_MAX {
            return Err("PostgreSQL gets no further snapshot in fast motion".into());
        }
        sleep(Duration::from_secs(1));
    }
    bytes_in(&Volume::Postgres.first_folder(site.cluster)?, SystemTime::UNIX_EPOCH)
}

fn ratio_text(bytes: u64, base: u64) -> String {
    (bytes * 10)
        .checked_div(base)
        .map_or_else(|| "infinite".to_owned(), |tenths| format!("{}.{}", tenths / 10, tenths % 10))
}
