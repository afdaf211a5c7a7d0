//! Tells the webhook once that a preview is ready, that a new branch gets none, or that a commit has undone changes by hand.

use skep_proto::model::Moment;
use skep_proto::model::follow::follow_command;
use skep_proto::pb::{self, FollowState, FollowedStack, ProblemChange};

use super::facts::has_room;
use skep_manager_state::store::{Change, State};

/// News are dropped while so many events are not delivered. The rest of the outbox is for problems.
const WAITING_MAX: usize = 100;

fn ready(state: &State, entry: &FollowedStack) -> pb::SwarmProblem {
    let settings = state.edge_settings();
    let routes = state.services_of_stack(&entry.stack).flat_map(|service| &service.spec.routes);
    let urls = Vec::from_iter(routes.map(|route| route.url(&settings)));
    let place = if urls.is_empty() { String::new() } else { format!(" at {}", urls.join(" ")) };
    pb::SwarmProblem {
        id: format!("preview/{}", entry.stack),
        title: format!("The preview {} is ready{place}", entry.stack),
        reason: format!("{}, commit {} by {}: {}", entry.branch, entry.short_commit(), entry.author, entry.subject),
        ..Default::default()
    }
}

fn without_room(follower: &pb::Follower, entry: &FollowedStack) -> pb::SwarmProblem {
    let more = follower.spec().max_previews + 1;
    pb::SwarmProblem {
        id: format!("preview/{}", entry.stack),
        title: format!("The branch {} waits for room for its preview", entry.branch),
        advice: format!("delete a branch, or run `{} --max-previews {more}`", follow_command(&follower.name)),
        ..Default::default()
    }
}

fn undone(entry: &FollowedStack, changes: &str) -> pb::SwarmProblem {
    pb::SwarmProblem {
        id: format!("undone/{}", entry.stack),
        title: format!("Commit {} of {} has undone changes by hand", entry.short_commit(), entry.stack),
        reason: changes.to_owned(),
        advice: "to keep such a change, write it into the Compose file or into a variable".to_owned(),
        ..Default::default()
    }
}

/// Returns the change that posts what is new in `follower`, and marks its previews as announced.
pub(super) fn announce(
    state: &State,
    stored: &pb::Follower,
    follower: &mut pb::Follower,
    now: Moment,
) -> Option<Change> {
    let (mut news, makes_previews) = (Vec::new(), follower.makes_previews());
    for entry in &mut follower.stacks {
        match entry.state() {
            FollowState::Deployed if makes_previews && !entry.is_announced => {
                entry.is_announced = true;
                news.push(ready(state, entry));
            }
            FollowState::Deployed if !entry.undone.is_empty() => {
                let changes = std::mem::take(&mut entry.undone);
                news.push(undone(entry, &stored.variable_mask().hide(&changes.join("; "))));
            }
            // The rollback has restored them.
            FollowState::RolledBack | FollowState::Replaced => entry.undone.clear(),
            _ => {}
        }
    }
    // The entries of new branches are the last ones.
    let is_new = |entry: &&FollowedStack| stored.has_listed && stored.stacks.iter().all(|it| it.branch != entry.branch);
    let waiting = follower.stacks.iter().rev().take_while(is_new).filter(|entry| !has_room(follower, entry));
    news.extend(waiting.map(|entry| without_room(follower, entry)));
    news.truncate(WAITING_MAX.saturating_sub(state.notify().outbox.len()));
    if news.is_empty() || state.notify().url.is_empty() {
        return None;
    }
    let mut notify = state.notify().clone();
    for problem in news {
        notify.last_number += 1;
        let (number, change) = (notify.last_number, ProblemChange::Noted.into());
        notify.outbox.push(pb::ProblemEvent { number, at: now.0, change, problem: Some(problem) });
    }
    Some(Change::notify(notify))
}
