//! The rows of the table, and the order in which a week measures them.
//!
//! A row is a [`Row`] with a function that acts as the user, and that measures at the clients, in `/proc`
//! or on the disks. A value beyond its limit is a [`Finding`]; an error means that the row has no value. To add a
//! row, write its function in a file of this folder, and name it in [`ALL`] and in the README.
//!
//! The row `snapshots` mostly waits for the schedule, so other rows run meanwhile. Each of them holds
//! [`Site::turn`] for one measurement, so no two measurements disturb each other.

mod rabbitmq;
mod reboot;
mod recovery;
mod releases;
mod snapshots;
mod standby;
mod verdict;
mod writes;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use crate::site::Site;
use crate::{Result, join, lock, say};

/// The rows in the order of the table. Those of one [`Timing`] also run in this order.
pub(crate) const ALL: [&Row; 12] = [
    &verdict::ROW,
    &rabbitmq::ROW,
    &snapshots::ROW,
    &releases::APP,
    &releases::TEN_REPLICAS,
    &releases::ROLLBACK,
    &releases::MACHINE_OFF,
    &reboot::ROW,
    &standby::ROW,
    &recovery::AFTER_30S,
    &recovery::AFTER_2M,
    &writes::ROW,
];

/// When a row runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timing {
    /// From the start of the week, in its own thread.
    Background,
    /// Beside the rows in the background.
    InTurns,
    /// After all those rows, because it switches a machine off.
    Alone,
    /// At the end of each run.
    Last,
}

#[derive(Debug)]
pub(crate) struct Row {
    /// The argument of `--row`.
    name: &'static str,
    timing: Timing,
    lines: &'static [Line],
    /// Returns one finding for each line.
    measure: fn(&Site) -> Result<Vec<Finding>>,
}

/// A line of the table.
#[derive(Debug)]
struct Line {
    title: &'static str,
    limit: &'static str,
}

#[derive(Debug)]
struct Finding {
    measured: String,
    holds: bool,
}

/// Returns the rows with these names.
pub(crate) fn named<'a>(names: impl Iterator<Item = &'a str>) -> Result<Vec<&'static Row>> {
    let names = Vec::from_iter(names);
    if let Some(unknown) = names.iter().find(|name| !ALL.iter().any(|row| row.name == **name)) {
        return Err(format!("there is no row {unknown}; choose one of {}", ALL.map(|row| row.name).join(", ")).into());
    }
    Ok(ALL.into_iter().filter(|row| names.contains(&row.name)).collect())
}

/// The results so far, by the names of their rows.
#[derive(Debug, Default)]
pub(crate) struct Table(Mutex<BTreeMap<&'static str, Result<Vec<Finding>>>>);

impl Table {
    /// Measures these rows, except the last ones.
    pub(crate) fn play_week(&self, site: &Site, rows: &[&Row]) {
        let with = |timing| rows.iter().filter(move |row| row.timing == timing);
        thread::scope(|scope| {
            for row in with(Timing::Background) {
                scope.spawn(|| self.measure(site, row));
            }
            with(Timing::InTurns).for_each(|row| self.measure(site, row));
        });
        with(Timing::Alone).for_each(|row| self.measure(site, row));
    }

    /// Measures the rows that end each run.
    pub(crate) fn end_week(&self, site: &Site) {
        ALL.iter().filter(|row| row.timing == Timing::Last).for_each(|row| self.measure(site, row));
    }

    /// Measures a row, and prints its lines. Then repairs what the row may have left, for the next one.
    fn measure(&self, site: &Site, row: &Row) {
        say(&format!("Measuring {}.", row.name));
        let result = thread::scope(|scope| join(scope.spawn(|| (row.measure)(site))));
        say(&format!("The result of {}:\n{}", row.name, lines(row, &result).trim_end()));
        if row.timing == Timing::Alone || (row.timing == Timing::InTurns && result.is_err()) {
            let _turn = site.turn();
            if let Err(error) = site.return_to_normal() {
                say(&format!("The site has not returned to its normal state: {error}"));
            }
        }
        lock(&self.0).insert(row.name, result);
    }

    /// Returns an error if a row has no value.
    pub(crate) fn check_complete(&self) -> Result<()> {
        let missing = Vec::from_iter(lock(&self.0).iter().filter(|(_, result)| result.is_err()).map(|(name, _)| *name));
        if missing.is_empty() { Ok(()) } else { Err(format!("failed to measure {}", missing.join(", ")).into()) }
    }

    pub(crate) fn markdown(&self, heading: &str) -> String {
        let results = lock(&self.0);
        let rows = ALL.iter().filter_map(|row| Some(lines(row, results.get(row.name)?)));
        format!("| row | {heading} | limit | holds |\n|---|---|---|---|\n{}", String::from_iter(rows))
    }
}

/// Returns the lines of a row in Markdown.
fn lines(row: &Row, result: &Result<Vec<Finding>>) -> String {
    let cells = |index: usize| match result {
        Ok(findings) => (findings[index].measured.clone(), if findings[index].holds { "yes" } else { "**no**" }),
        Err(error) => (format!("not measured: {error}"), "unknown"),
    };
    let text = |(index, Line { title, limit }): (usize, &Line)| {
        let (measured, holds) = cells(index);
        format!("| {title} | {} | {limit} | {holds} |\n", measured.replace(['\n', '|'], " "))
    };
    row.lines.iter().enumerate().map(text).collect()
}

/// Returns the median of the times of some rounds.
fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// Returns a time as the table shows it.
fn time_text(time: Duration) -> String {
    match time.as_secs() {
        0 => format!("{} ms", time.as_millis()),
        1..100 => format!("{:.1} s", time.as_secs_f64()),
        seconds => format!("{seconds} s"),
    }
}
