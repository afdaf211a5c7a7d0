//! Announces the programs that were killed at their stop. A kill has no end, so it is news and no problem.

use std::collections::BTreeMap;

use skep_proto::model::Moment;
use skep_proto::pb::{DiaryEntry, NotifyState, ProblemChange, SwarmProblem};

use super::tracker::add_event;

/// Further kills in one version of a service are not posted for this time. So a release posts one message.
const QUIET_MS: u64 = 10 * 60_000;

/// The kills that a leader has announced.
#[derive(Clone)]
pub(super) struct PostedKills {
    /// The time of the last kill that was seen.
    pub(super) until: Moment,
    recent: BTreeMap<(String, u64), u64>,
}

impl PostedKills {
    pub(super) fn new(now: Moment) -> Self {
        Self { until: now, recent: BTreeMap::new() }
    }

    /// Adds the events for new kills.
    pub(super) fn observe(&mut self, state: &mut NotifyState, kills: Vec<DiaryEntry>) {
        for DiaryEntry { at, service, spec_version, text, .. } in kills {
            self.until = Moment(at);
            self.recent.retain(|_, posted| at < *posted + QUIET_MS);
            let id = format!("kill/{service}");
            if self.recent.insert((service, spec_version), at).is_none() {
                let (title, advice) = text.split_once("; ").unwrap_or((&text, ""));
                let news =
                    SwarmProblem { id, title: title.to_owned(), advice: advice.to_owned(), ..Default::default() };
                add_event(state, ProblemChange::Noted, news, at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kills_of_one_release_are_posted_once_and_stay_no_problem() {
        let kill = |(minute, service, spec_version): (u64, &str, u64)| DiaryEntry {
            at: minute * 60_000,
            service: service.to_owned(),
            spec_version,
            text: format!("{service} {minute}; advice"),
            ..Default::default()
        };
        let mut state = NotifyState::default();
        let kills = [(1, "a", 1), (2, "a", 1), (2, "b", 1), (3, "a", 2), (20, "a", 1)];
        PostedKills::new(Moment(0)).observe(&mut state, kills.map(kill).into());
        let titles = Vec::from_iter(state.outbox.iter().flat_map(|it| &it.problem).map(|it| it.title.as_str()));
        assert_eq!(titles, ["a 1", "b 2", "a 3", "a 20"]);
        assert_eq!(state.open, []);
    }
}
