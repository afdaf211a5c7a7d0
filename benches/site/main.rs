//! Builds the reference site, and measures its rows. `benches/site/README.md` describes both.
//!
//! `benches/site/run` prepares the directory of a run, and builds this program without cargo. So it must
//! use only the standard library. The machines and the clients of PostgreSQL are those of
//! `tests/endurance`. Read `site.rs` and `rows/mod.rs` next.

#[expect(dead_code, clippy::unwrap_used, reason = "the file belongs to a test")]
#[path = "../../tests/endurance/census.rs"]
mod census;
#[expect(dead_code, reason = "the file belongs to a test")]
#[path = "../../tests/endurance/machine.rs"]
mod machine;
#[expect(dead_code, clippy::unwrap_used, reason = "the file belongs to a test")]
#[path = "../../tests/endurance/protocols.rs"]
mod protocols;
#[expect(dead_code, reason = "the file belongs to a test")]
#[path = "../../tests/endurance/sys.rs"]
mod sys;
#[path = "../../tests/endurance/wait.rs"]
mod wait;

mod cluster;
mod data;
mod http;
mod reboots;
mod rows;
mod shop;
mod site;
mod stay;
mod visitors;
mod volume;

use std::env;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, ScopedJoinHandle};
use std::time::Instant;

use rows::{Row, Table};
use site::Site;
use wait::{time_of_day, wait_for};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The amounts that `--small` reduces.
#[derive(Clone, Copy, Debug)]
struct Scale {
    /// The heading of the table's column with the values.
    heading: &'static str,
    /// The rows of the large table. Six of them fill a page of 8 KiB.
    accounts: u64,
    uploads: u64,
    /// A time is the median of this many rounds.
    rounds: usize,
}

impl Scale {
    const FULL: Self = Self { heading: "measured", accounts: 3_000_000, uploads: 200_000, rounds: 3 };
    const SMALL: Self = Self { heading: "measured with `--small`", accounts: 100_000, uploads: 7_000, rounds: 1 };
}

/// The options of a run. `benches/site/run --help` explains them.
#[derive(Debug)]
struct Settings {
    /// The directory for the disks and the logs. Its name is unique on this machine.
    dir: PathBuf,
    scale: Scale,
    rows: Vec<&'static Row>,
    stays: bool,
}

impl Settings {
    fn read() -> Result<Self> {
        let read = |name| env::var(name).map_err(|_| "start this program with benches/site/run");
        let stays = !read("SKEP_SITE_STAY")?.is_empty();
        let names = read("SKEP_SITE_ROWS")?;
        Ok(Self {
            dir: read("SKEP_SITE_DIR")?.into(),
            scale: if read("SKEP_SITE_SMALL")?.is_empty() { Scale::FULL } else { Scale::SMALL },
            rows: if names.is_empty() && !stays { rows::ALL.into() } else { rows::named(names.lines())? },
            stays,
        })
    }
}

/// Prints a line with the time of day.
fn say(text: &str) {
    println!("{} {text}", time_of_day());
}

/// Locks a mutex, also after the panic of a row.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits for a thread, and turns its panic into an error.
fn join<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| "a thread of the benchmark has panicked")?
}

/// Runs `work` for all items at once, each in its own thread. Returns the results in their order.
fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        let results: Vec<_> = threads.into_iter().map(join).collect();
        results.into_iter().collect()
    })
}

/// Builds the site, and prints its table. Returns an error if a row was not measured.
fn run(settings: &Settings) -> Result<()> {
    let begun = Instant::now();
    let site = Site::build(settings).map_err(|error| format!("failed to build the site: {error}"))?;
    say(&format!("The site is up after {} s.", begun.elapsed().as_secs()));
    let table = Table::default();
    table.play_week(site, &settings.rows);
    if settings.stays {
        stay::serve(site.cluster)?;
    }
    table.end_week(site);
    say(&format!("The run took {} s.", begun.elapsed().as_secs()));
    println!("\n{}", table.markdown(settings.scale.heading));
    table.check_complete()
}

fn main() -> ExitCode {
    let arguments = Vec::from_iter(env::args().skip(1));
    let result = match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        // The script checks the options before it spends minutes on builds.
        ["--check"] => Settings::read().map(drop),
        ["--write-uploads", folder, count] => {
            count.parse().map_err(Into::into).and_then(|count| data::write_uploads(Path::new(folder), count))
        }
        _ => Settings::read().and_then(|settings| run(&settings)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("benches/site/run: {error}");
            ExitCode::FAILURE
        }
    }
}
