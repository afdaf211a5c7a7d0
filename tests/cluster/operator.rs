//! Plays an operator who does everyday work, in random order, with `skep` and `docker`. After each action:
//!
//! - Every database has all its acknowledged rows, unless a command has said otherwise, and never two
//!   writers. It runs, or waits with a true reason.
//! - The shop answers with the deployed version, on its schema. After a refusal or a rollback, it answers
//!   with the previous version.
//! - No harmless command was refused, and a refused command has changed nothing.
//! - `skep problems` has all that does not work.
//!
//! The test fails with the release 0.2.0.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `SKEP_OPERATOR_BINARY` | the binary of the daemons and commands | this build |
//! | `SKEP_OPERATOR_SEED` | the seed of the first swarm | 5 |
//! | `SKEP_OPERATOR_PLAY` | the only actions of the short form, in order, as in `release,restore` | all |
//! | `SKEP_OPERATOR_ACTIONS` | the number of actions of the long form, in all swarms | 1000 |
//! | `SKEP_OPERATOR_SWARMS` | the number of swarms that the long form runs at once | 4 |
//!
//! A seed fixes the choices of the operator, and through [`steering`] the nodes of the data.
//!
//! Read next: [`actions`] for the work and how to add to it, [`checks`] for the rules, [`site`] for the
//! machines, [`servers`] for the databases, and [`shop`] for the web site.

mod actions;
mod checks;
mod commands;
mod dice;
mod knowledge;
mod project;
mod reports;
mod servers;
mod shop;
mod site;
mod steering;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, thread};

use self::actions::{Action, REPAIRS};
use self::knowledge::Operator;
use self::servers::Engine;
use self::site::Site;
use crate::support::can_run;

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
        operator.begin();
        work(&mut operator);
        repair(&mut operator);
    });
}

fn repair(operator: &mut Operator) {
    for action in REPAIRS {
        while operator.act(*action).is_some() {}
    }
}

/// Plays rounds until each action has met data.
fn play_each_action(operator: &mut Operator) {
    let mut missing: BTreeSet<_> = Action::all().map(|action| action.name).collect();
    // It has its own test, because few rounds leave a database that it can take.
    missing.remove("recover_node");
    for _ in 0..ROUNDS_MAX {
        // A restore can undo an obstacle before its repair has had a turn.
        let causes = missing.iter().filter_map(|name| Action::named(name).cause);
        let repairs = REPAIRS.iter().map(|action| action.name);
        let round: BTreeSet<_> = missing.iter().copied().chain(causes).chain(repairs).collect();
        for name in operator.dice.shuffled(round) {
            if operator.act(Action::named(name)) == Some(true) {
                missing.remove(name);
            }
        }
        if missing.is_empty() {
            return;
        }
    }
    panic!("these actions have never met data: {missing:?}");
}

#[test]
fn machine_is_lost_recovered_and_returns() {
    if !can_run() {
        return;
    }
    play(Engine::File, SEED, |operator| {
        let has_recovered = (0..ROUNDS_MAX).any(|_| {
            let outcome = operator.act(Action::named("recover_node"));
            operator.act(Action::named(if outcome.is_some() { "deploy_again" } else { "move_volume" }));
            outcome.is_some()
        });
        assert!(has_recovered, "no worker has had a database");
    });
}

#[test]
fn everyday_work_loses_no_rows() {
    if !can_run() {
        return;
    }
    play(Engine::File, setting("SEED", SEED), |operator| match env::var("SKEP_OPERATOR_PLAY") {
        Ok(names) => {
            for name in names.split(',') {
                assert!(operator.act(Action::named(name)).is_some(), "{name} has nothing to do");
            }
        }
        Err(_) => play_each_action(operator),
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
            for action in operator.dice.shuffled(Action::all().chain(REPAIRS.repeat(2))) {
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
