//! The rule that tells a slow path from a request that hangs.
//!
//! A path is slow if most of its answers are. So a long poll never hangs, and one export excuses no later request.
//! The manager's table of verdicts compiles this file too, so it uses nothing else of the edge.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_common::request_path::path_pattern;

/// A response that begins later counts as slow.
pub(super) const SLOW: Duration = Duration::from_secs(1);

/// A request hangs if a task is silent for this time, unless its path is slow.
pub(super) const HANG_TIME: Duration = Duration::from_secs(2);

/// Fewer slow answers make no path slow.
const SLOW_ANSWERS_MIN: u64 = 3;

/// Beyond so many paths, only a slow answer adds one, in the place of the rarest.
const PATHS_MAX: usize = 256;

/// The method and the path of a request. A long poll often shares its path with a quick POST.
pub(super) type MethodAndPath<'a> = (&'a str, &'a str);

/// The answers of one route, by their methods and the patterns of their paths.
#[derive(Default)]
pub(super) struct PathHabits(BTreeMap<String, AnswerCounts>);

#[derive(Default)]
struct AnswerCounts {
    quick: u64,
    slow: u64,
}

pub(super) fn habit_key((method, path): MethodAndPath<'_>) -> String {
    format!("{method} {}", path_pattern(path))
}

impl PathHabits {
    /// Counts so many answers, for each of which a task has needed this time.
    pub(super) fn add(&mut self, request: MethodAndPath<'_>, took: Duration, answers: u64) {
        let key = habit_key(request);
        if self.0.len() >= PATHS_MAX && !self.0.contains_key(&key) {
            if took <= SLOW {
                return;
            }
            let rarest = self.0.iter().min_by_key(|(_, counts)| counts.quick + counts.slow);
            if let Some(rarest) = rarest.map(|(key, _)| key.clone()) {
                self.0.remove(&rarest);
            }
        }
        let counts = self.0.entry(key).or_default();
        if took > SLOW {
            counts.slow += answers;
        } else {
            counts.quick += answers;
        }
    }

    pub(super) fn is_slow(&self, request: MethodAndPath<'_>) -> bool {
        self.0.get(&habit_key(request)).is_some_and(|it| it.slow >= SLOW_ANSWERS_MIN && it.slow > it.quick)
    }

    /// Returns whether a request hangs whose task has been silent for this time.
    pub(super) fn hangs(&self, request: MethodAndPath<'_>, silence: Duration) -> bool {
        silence >= HANG_TIME && !self.is_slow(request)
    }
}
