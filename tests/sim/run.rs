//! Runs the simulation with one or many seeds, and describes failures.

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use skep_manager::feature::NEWEST;

use super::SEEDS_DEFAULT;
use super::check::{Verdict, Violation};
use super::context::EventLog;
use super::rng::SimRng;
use super::scenarios::REQUIRED;
use super::simulation::{FAULT_INTERVAL_MAX, FAULT_INTERVAL_MAX_SHORT, Simulation, SimulationConfig};
use super::time::SECOND;
use super::upgrade::OLD;
use super::workload::RECOVERY_SEEDS;

/// Maximum number of log lines that are printed for a failed run.
const SHOWN_LINES_MAX: usize = 120;

/// A test plays one seed with recoveries for this many others.
const SEEDS_PER_RECOVERY: u64 = 10;

/// Share of clusters with 100 nodes, in permille.
const LARGE_PERMILLE: u64 = 10;

/// Share of simulated clusters that get several manager faults per second, in permille. These
/// clusters test overlapping elections, which almost never occur at the normal fault rate.
const FREQUENT_FAULTS_PERMILLE: u64 = 200;

/// Share of clusters whose managers start with the old version, in permille.
const OLD_PERMILLE: u64 = 333;

/// Returns the size of the cluster and its faults for a seed. Most clusters are small, because
/// small clusters find as many errors as large ones in less time.
fn simulation_config(seed: u64) -> SimulationConfig {
    let mut rng = SimRng::new(seed ^ 0x5151);
    if seed > RECOVERY_SEEDS {
        // Each new leader waits anew, so frequent faults would prevent all recoveries.
        let (fault_time, fault_interval_max) = (rng.between(120, 240) * SECOND, rng.between(10, 40) * SECOND);
        return SimulationConfig { managers: 3, agents: 6, version: NEWEST, fault_time, fault_interval_max };
    }
    let (fault_time, fault_interval_max) = (rng.between(10, 60) * SECOND, FAULT_INTERVAL_MAX);
    let version = if rng.chance(OLD_PERMILLE) { OLD } else { NEWEST };
    if rng.chance(LARGE_PERMILLE) {
        return SimulationConfig {
            managers: rng.pick(&[3, 5]).unwrap_or(5),
            agents: 100,
            version,
            fault_time,
            fault_interval_max,
        };
    }
    if rng.chance(FREQUENT_FAULTS_PERMILLE) {
        let managers = rng.pick(&[3, 3, 5]).unwrap_or(3);
        return SimulationConfig {
            managers,
            agents: 5,
            version,
            fault_time: rng.between(5, 20) * SECOND,
            fault_interval_max: FAULT_INTERVAL_MAX_SHORT,
        };
    }
    let managers = rng.pick(&[1, 3, 3, 5]).unwrap_or(1);
    let agents = usize::try_from(rng.between(5, 10)).unwrap_or(5);
    SimulationConfig { managers, agents, version, fault_time, fault_interval_max }
}

/// The result of a run.
struct RunOutcome {
    verdict: Verdict,
    event_log: EventLog,
    counts: BTreeMap<&'static str, u64>,
}

fn run(seed: u64, event_log: EventLog) -> RunOutcome {
    let mut simulation = Simulation::new(seed, simulation_config(seed), event_log);
    let result = catch_unwind(AssertUnwindSafe(|| simulation.run()));
    let verdict = result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(Violation { invariant: "nothing_panics", details: text.unwrap_or_default() })
    });
    let counts = simulation.counts();
    RunOutcome { verdict, event_log: simulation.ctx.event_log, counts }
}

fn enabled_log(is_printed: bool) -> EventLog {
    EventLog { is_enabled: true, is_printed, ..EventLog::default() }
}

/// Describes a violation and the events before it.
fn describe_failure(seed: u64, violation: &Violation) -> String {
    let RunOutcome { event_log, .. } = run(seed, enabled_log(false));
    let skipped = event_log.lines.len().saturating_sub(SHOWN_LINES_MAX);
    let tail: Vec<&str> = event_log.lines.iter().skip(skipped).map(String::as_str).collect();
    let Violation { invariant, details } = violation;
    let workload =
        std::env::var("SKEP_SIM_WORKLOAD").map(|name| format!("SKEP_SIM_WORKLOAD={name} ")).unwrap_or_default();
    format!(
        "seed {seed} violates {invariant}: {details}\n{}\nseed {seed} violates {invariant}: {details}\n\
         replay: {workload}SKEP_SIM_SEED={seed} cargo test --test sim replay -- --nocapture",
        tail.join("\n")
    )
}

/// The results of many runs.
#[derive(Default)]
struct SeedTotals {
    counts: BTreeMap<&'static str, u64>,
    failures: Vec<(u64, Violation)>,
}

impl SeedTotals {
    fn add(&mut self, seed: u64, outcome: RunOutcome) {
        outcome.counts.into_iter().for_each(|(name, count)| *self.counts.entry(name).or_default() += count);
        self.failures.extend(outcome.verdict.err().map(|violation| (seed, violation)));
    }
}

/// Runs the seeds, with one thread for each processor. The runs share no state.
fn run_all(seeds: &[u64]) -> SeedTotals {
    let (next, totals) = (AtomicUsize::new(0), Mutex::new(SeedTotals::default()));
    let work = || {
        while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
            let outcome = run(seed, EventLog::default());
            totals.lock().expect("no thread panics while it holds the lock").add(seed, outcome);
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    totals.into_inner().expect("no thread panicked while it held the lock")
}

/// Runs `count` seeds and their share of recoveries, and continues after failures. At the end, describes the first failure in
/// full and lists all failures.
pub(super) fn run_seeds(first: u64, count: u64) {
    let recoveries = (first..).take_while(|_| first <= RECOVERY_SEEDS).map(|seed| RECOVERY_SEEDS + seed);
    let recoveries = recoveries.take(usize::try_from(count / SEEDS_PER_RECOVERY).expect("few seeds"));
    let seeds: Vec<u64> = recoveries.chain(first..first + count).collect();
    let SeedTotals { counts, mut failures } = run_all(&seeds);
    failures.sort_by_key(|(seed, _)| *seed);
    println!("{count} seeds: {counts:?}");
    if let Some((seed, violation)) = failures.first() {
        let others: Vec<String> =
            failures.iter().map(|(seed, v)| format!("{seed} {}: {}", v.invariant, v.details)).collect();
        panic!("{}\n{} of {count} seeds:\n{}", describe_failure(*seed, violation), failures.len(), others.join("\n"));
    }
    let missing: Vec<&str> = REQUIRED.into_iter().filter(|name| counts.get(name).is_none_or(|it| *it == 0)).collect();
    let has_all_workloads =
        count >= SEEDS_DEFAULT && first <= RECOVERY_SEEDS && std::env::var_os("SKEP_SIM_WORKLOAD").is_none();
    assert!(!has_all_workloads || missing.is_empty(), "no run has reached these situations: {missing:?}");
}

/// Runs one seed. If `is_printed` is set, it prints every event.
pub(super) fn replay(seed: u64, is_printed: bool) {
    let RunOutcome { verdict, counts, event_log } = run(seed, enabled_log(is_printed));
    println!("seed {seed}: {:?}, {counts:?}, hash {:016x}", simulation_config(seed), event_log.hash);
    if let Err(violation) = verdict {
        panic!("{}", describe_failure(seed, &violation));
    }
}

/// Runs each seed twice and checks that both event logs are equal.
pub(super) fn run_twice(seeds: Range<u64>) {
    for seed in seeds {
        let (first, second) = (run(seed, enabled_log(false)), run(seed, enabled_log(false)));
        assert_eq!((first.event_log.hash, first.counts), (second.event_log.hash, second.counts), "seed {seed}");
        assert_ne!(first.event_log.hash, 0, "seed {seed} has no events");
    }
}
