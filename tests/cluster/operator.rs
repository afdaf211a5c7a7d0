//! Plays an operator who does everyday work, in random order, on a swarm with default settings.
//!
//! After each action, every database has all its acknowledged rows or waits with a true reason. It
//! must run if nothing keeps it from its data. It never has two writers, and a refused command
//! changes nothing. The test uses only commands that the release 1bdd662d has too, and fails with it.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `SKEP_OPERATOR_BINARY` | the binary of the daemons and commands | this build |
//! | `SKEP_OPERATOR_SEED` | the seed of the first swarm | 5 |
//! | `SKEP_OPERATOR_ACTIONS` | the number of actions of the long form, in all swarms | 1000 |
//! | `SKEP_OPERATOR_SWARMS` | the number of swarms that the long form runs at once | 4 |
//!
//! A seed fixes the choices of the operator. The scheduler still makes its own, so two runs can differ.
//!
//! Read next: [`actions`] for the work, [`checks`] for the rules, [`site`] for the machines, and
//! [`servers`] for the databases.

mod actions;
mod checks;
mod servers;
mod site;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, thread};

use self::actions::{Action, Operator};
use self::servers::Engine;
use self::site::Site;
use crate::support::can_run;

/// With this seed, the release 1bdd662d loses rows in the short form.
const SEED: u64 = 5;

/// The short form fails if some kind of action has never met data in this many rounds.
const ROUNDS_MAX: usize = 30;

fn setting(name: &str, default: u64) -> u64 {
    env::var(format!("SKEP_OPERATOR_{name}")).map_or(default, |value| value.parse().expect(name))
}

/// Ends the search for second writers, even if the test has failed.
struct StopWatching<'a>(&'a AtomicBool);

impl Drop for StopWatching<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Creates a swarm with its databases, and lets the operator work. At the end, the operator removes all
/// obstacles, so every database must run.
fn play(engine: Engine, seed: u64, work: impl FnOnce(&mut Operator)) {
    let mut operator = Operator::new(Site::new(engine), seed);
    let (cgroups, is_done) = (operator.site.cgroups(), AtomicBool::new(false));
    let second_writer = operator.second_writer.clone();
    thread::scope(|scope| {
        scope.spawn(|| servers::watch_for_second_writer(&cgroups, &second_writer, &is_done));
        let _stop = StopWatching(&is_done);
        operator.deploy_databases();
        work(&mut operator);
        for action in Action::REPAIRS {
            while let Some(is_accepted) = operator.act(action) {
                assert!(is_accepted, "seed {seed}: {action:?} is refused");
            }
        }
    });
}

#[test]
fn everyday_work_loses_no_rows() {
    if !can_run() {
        return;
    }
    play(Engine::File, setting("SEED", SEED), |operator| {
        let mut missing = BTreeSet::from(Action::ALL);
        for _ in 0..ROUNDS_MAX {
            // A restore can undo an obstacle before its repair has had a turn.
            let causes = missing.iter().filter_map(|action| action.cause());
            let round: BTreeSet<_> = missing.iter().copied().chain(causes).chain(Action::REPAIRS).collect();
            for action in operator.dice.shuffled(round) {
                if operator.act(action) == Some(true) {
                    missing.remove(&action);
                }
            }
            if missing.is_empty() {
                return;
            }
        }
        panic!("these actions have never met data: {missing:?}");
    });
}

#[test]
#[ignore = "takes 25 minutes; `tests/run --all` runs it"]
fn postgres_loses_no_rows_in_a_thousand_actions() {
    if !can_run() {
        return;
    }
    let (first, swarms) = (setting("SEED", SEED), setting("SWARMS", 4));
    let work = |operator: &mut Operator| {
        let mut left = setting("ACTIONS", 1_000).div_ceil(swarms);
        while left > 0 {
            // More repairs than faults keep most databases running.
            for action in operator.dice.shuffled(Action::ALL.into_iter().chain(Action::REPAIRS)) {
                if left > 0 && operator.act(action).is_some() {
                    left -= 1;
                }
            }
        }
    };
    thread::scope(|scope| {
        for seed in first..first + swarms {
            scope.spawn(move || play(Engine::Postgres, seed, work));
        }
    });
}
