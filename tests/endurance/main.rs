//! Runs an ordinary stack on five nodes through faults, while clients write, and checks the promises
//! of `docs/guarantees.md`. The swarm has default settings, and its files are on a real disk.
//!
//! `cargo test` runs the short form: busybox and a few faults. It runs alone, because cargo starts one
//! test program at a time. `tests/endurance/run` selects the long form with environment variables:
//! nginx, PostgreSQL and Redis, an upgrade, and all faults. That script builds this program without
//! cargo, so it must use only the standard library.
//!
//! `benches/site` also uses `census.rs`, `machine.rs`, `protocols.rs`, `sys.rs` and `wait.rs`.
//!
//! After each fault, the test waits until the stack has recovered, and reads the databases. So every
//! failed request and every lost write belongs to one fault. Read `faults.rs` and `report.rs` next.

mod census;
mod clients;
mod cluster;
mod faults;
mod machine;
mod protocols;
mod report;
mod sys;
mod wait;

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use census::Census;
use clients::Clients;
use cluster::{Cluster, NODES, WEB_REPLICAS};
use faults::{Dice, Fault};
use machine::{Namespaces, hostname, output};
use protocols::Database;
use report::{Period, Report};
use wait::{time_of_day, wait_for};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The folder of this file.
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/endurance");

/// The faults of the short form.
const SHORT_FAULTS: [&str; 6] = [
    "daemons restarted in turn",
    "SIGTERM, 10 s",
    "SIGSTOP, 10 s (leader)",
    "link down 10 s (journal)",
    "reboot",
    "volume move",
];

/// A Compose file, and the names of its services.
#[derive(Debug)]
struct Stack {
    file: &'static str,
    web: &'static str,
    databases: &'static [Database],
}

impl Stack {
    /// Returns the name and the number of tasks of each service.
    fn services(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let databases = self.databases.iter().map(|database| (database.name(), 1));
        [("client", NODES), (self.web, WEB_REPLICAS)].into_iter().chain(databases)
    }
}

/// The options of a run. `tests/endurance/run --help` explains them.
#[derive(Debug)]
struct Settings {
    stack: Stack,
    /// The directory for the disks and the logs. Its name is unique on this machine.
    dir: PathBuf,
    binary: PathBuf,
    old_binary: Option<PathBuf>,
    time: Duration,
    seed: u64,
    only: Vec<String>,
}

impl Settings {
    fn short() -> Result<Self> {
        Ok(Self {
            stack: Stack { file: "compose-busybox.yaml", web: "httpd", databases: &[Database::Journal] },
            dir: output(Command::new("mktemp").args(["-d", "/var/tmp/skep-endurance-XXXXXX"]))?.trim().into(),
            binary: env!("CARGO_BIN_EXE_skep").into(),
            old_binary: None,
            time: Duration::ZERO,
            seed: 1,
            only: SHORT_FAULTS.map(str::to_owned).into(),
        })
    }

    fn long(dir: PathBuf) -> Result<Self> {
        Ok(Self {
            stack: Stack { file: "compose.yaml", web: "nginx", databases: &[Database::Postgres, Database::Redis] },
            dir,
            binary: env!("CARGO_BIN_EXE_skep").into(),
            old_binary: Some(env::var("SKEP_ENDURANCE_OLD_BINARY")?.into()),
            time: Duration::from_secs(60) * env::var("SKEP_ENDURANCE_MINUTES")?.parse()?,
            seed: env::var("SKEP_ENDURANCE_SEED")?.parse()?,
            only: env::var("SKEP_ENDURANCE_ONLY")?.lines().map(str::to_owned).collect(),
        })
    }

    /// Returns the faults of this run. A run that begins with the old binary always has the upgrade.
    fn faults(&self) -> Result<Vec<Fault>> {
        let mut faults = Fault::all(&self.stack);
        if let Some(text) = self.only.iter().find(|text| !faults.iter().any(|fault| fault.name.contains(*text))) {
            return Err(format!(
                "no fault has `{text}` in its name; the table in tests/endurance/README.md has the names"
            )
            .into());
        }
        let is_selected =
            |fault: &Fault| self.only.is_empty() || self.only.iter().any(|text| fault.name.contains(text));
        faults.retain(|fault| if fault.is_upgrade() { self.old_binary.is_some() } else { is_selected(fault) });
        Ok(faults)
    }
}

/// A run of the test.
struct Endurance<'a> {
    cluster: Cluster<'a>,
    clients: &'a Clients<'a>,
    dice: Dice,
    report: Report,
    /// The broken promises, each with the name of its fault.
    problems: Vec<String>,
}

impl Endurance<'_> {
    /// Deploys the stack, and runs each fault once. Then repeats the faults until the time is over.
    /// Returns an error if the test cannot continue.
    fn run(&mut self, faults: &[Fault]) -> Result<()> {
        self.cluster.deploy()?;
        let mut start = self.recover()?;
        // The clients have started before their servers.
        start.requests.retain(|request| request.failure.is_none());
        self.problems.extend(self.report.add("deploy", faults::Promise::DataStays, &start));
        let begun = Instant::now();
        let (upgrade, repeated): (Vec<_>, Vec<_>) = faults.iter().partition(|fault| fault.is_upgrade());
        for fault in upgrade.into_iter().chain(self.dice.shuffled(repeated.clone())) {
            self.endure(fault)?;
        }
        for fault in self.dice.shuffled(repeated).into_iter().cycle() {
            if begun.elapsed() >= self.cluster.settings.time {
                break;
            }
            self.endure(fault)?;
        }
        println!("{} The faults took {} s.", time_of_day(), begun.elapsed().as_secs());
        Ok(())
    }

    /// Runs one fault, and checks its promise.
    fn endure(&mut self, fault: &Fault) -> Result<()> {
        let victims = fault.victims(&self.cluster, &mut self.dice)?;
        let title = format!("{} {}", time_of_day(), fault.name);
        println!("{title}: {}", Vec::from_iter(victims.iter().copied().map(hostname)).join(" "));
        let injected = fault.inject(&mut self.cluster, &victims, &mut self.dice);
        let mut problems = Vec::from_iter(injected.err().map(|error| error.to_string()));
        let recovered = self.recover().map(|period| {
            let period = Period { victims, ..period };
            problems.extend(self.report.add(&fault.name, fault.promise(), &period));
            self.save(&format!("{title}\n{}\n", report::failures(&period.requests).join("\n")));
        });
        if !problems.is_empty() {
            problems.iter().for_each(|problem| println!("    BROKEN: {problem}"));
            self.save(&self.cluster.describe());
        }
        self.problems.extend(problems.iter().map(|problem| format!("{title}: {problem}")));
        Ok(recovered.map_err(|error| format!("{title}: the stack has not recovered: {error}"))?)
    }

    /// Waits until the stack is in its normal state. Returns what happened since the last call.
    fn recover(&self) -> Result<Period> {
        self.cluster.wait_for_tasks()?;
        self.clients.wait_for_recovery()?;
        self.cluster.wait_for_tasks()?;
        let (requests, containers) = (self.clients.take(), self.cluster.census.take());
        let mut period = Period { requests, containers, ..Period::default() };
        for &database in self.cluster.settings.stack.databases {
            period.stored.insert(database, self.clients.read_all(database)?.into_iter().collect());
        }
        Ok(period)
    }

    /// Appends to the file with the details of each fault.
    fn save(&self, text: &str) {
        let file = fs::File::options().create(true).append(true).open(self.cluster.settings.dir.join("faults.log"));
        std::io::Write::write_all(&mut file.unwrap(), text.as_bytes()).unwrap();
    }
}

/// Runs the test and prints its table. Returns the broken promises.
fn run(settings: &Settings) -> Result<Vec<String>> {
    let faults = settings.faults()?;
    if output(Command::new("stat").args(["-f", "-c", "%T"]).arg(&settings.dir))?.trim() == "tmpfs" {
        return Err(format!("{} is in memory, but the test needs a real disk", settings.dir.display()).into());
    }
    println!("{} The seed is {}, and the logs are in {}.", time_of_day(), settings.seed, settings.dir.display());
    let (switch, census) = (Namespaces::switch()?, Census::new(&settings.dir));
    let clients = Clients::new(&settings.stack, &census, switch.pid());
    thread::scope(|scope| {
        let _stop = clients.start(scope);
        let (cluster, dice) = (Cluster::new(settings, &census, &switch), Dice(settings.seed));
        let mut test = Endurance { cluster, clients: &clients, dice, report: Report::default(), problems: Vec::new() };
        if let Err(error) = test.run(&faults) {
            let failures = report::failures(&clients.take()).join("\n");
            println!("{failures}");
            test.save(&format!("{error}\n{failures}\n{}", test.cluster.describe()));
            test.problems.push(error.to_string());
        }
        println!("\n{}\n", test.report.table(faults.iter().map(|fault| fault.name.as_str())));
        Ok([test.cluster.panics(), test.problems].concat())
    })
}

#[test]
fn stack_keeps_its_data_through_faults() {
    if fs::metadata("/proc/self").unwrap().uid() != 0 {
        assert!(env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs root");
        eprintln!("SKIP: this test makes containers and needs root");
        return;
    }
    let settings = env::var_os("SKEP_ENDURANCE_DIR").map_or_else(Settings::short, |dir| Settings::long(dir.into()));
    let settings = settings.unwrap();
    let problems = run(&settings).unwrap_or_else(|error| vec![error.to_string()]);
    assert!(
        problems.is_empty(),
        "{}\nSee faults.log and n*/daemon.log in {}.",
        problems.join("\n"),
        settings.dir.display()
    );
    fs::remove_dir_all(&settings.dir).unwrap();
}
