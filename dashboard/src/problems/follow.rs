//! The problems of stacks that follow a branch.

use skep_proto::pb::{self, FollowState};

use super::Finding;
use crate::html::{Tone, now_ms, url};

/// A follower without a manager is a problem after this time.
const UNSEEN_MS: u64 = 5 * 60 * 1_000;

/// A reason has the last lines of a log that fit into this size, and at least one.
const REASON_BYTES_MAX: usize = 900;

/// Adds the problems of a follower. That of a commit replaces that of its deploy, which has no log.
pub(crate) fn add_follower(found: &mut Vec<Finding>, follower: &pb::Follower) {
    for entry in follower.stacks.iter().filter(|entry| !follower.is_paused && entry.has_failed()) {
        found.retain(|problem| !problem.id.starts_with(&format!("deploy/{}/", entry.stack)));
    }
    found.extend(of_follower(follower, now_ms()));
}

fn of_follower(follower: &pb::Follower, now: u64) -> Vec<Finding> {
    if follower.is_paused {
        return Vec::new();
    }
    let name = &follower.name;
    let blind =
        Finding::new(format!("follow/{name}"), Tone::Warning, format!("{name} cannot see its branch"), "/ui/stacks");
    let blind = if !follower.error.is_empty() {
        let advice =
            format!("if this lasts, mend the server, or give `skep stack follow '{name}'` the right address and token");
        Some(blind.because(&follower.error, &advice).passing(true))
    } else if follower.manager.is_empty() && now > follower.looked_at + UNSEEN_MS {
        Some(blind.because("its manager is down, and no other one has taken over", "install git on the managers"))
    } else {
        None
    };
    blind.into_iter().chain(follower.stacks.iter().filter_map(of_commit)).collect()
}

fn of_commit(entry: &pb::FollowedStack) -> Option<Finding> {
    let (stack, commit) = (&entry.stack, entry.short_commit());
    let retry = format!("push a correction, or remove the cause and run `skep stack follow {stack}`");
    let (title, advice) = match entry.state() {
        _ if !entry.has_failed() => return None,
        FollowState::Removing => {
            (format!("The preview {stack} is not removed"), "the follower tries again each minute")
        }
        FollowState::RolledBack => (format!("Commit {commit} of {stack} was rolled back"), retry.as_str()),
        _ => (format!("Commit {commit} of {stack} was not deployed"), retry.as_str()),
    };
    let mut starts = entry.log.match_indices('\n').map(|(end, _)| end + 1);
    let start = [0].into_iter().chain(starts.clone()).find(|start| entry.log.len() - start <= REASON_BYTES_MAX);
    let reason = entry.log[start.or(starts.next_back()).unwrap_or(0)..].replace('\n', " | ");
    let id = format!("commit/{stack}/{commit}");
    Some(Finding::new(id, Tone::Warning, title, url("stacks", stack)).because(&reason, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_has_a_problem_only_if_a_push_would_not_go_live() {
        let with = |state: FollowState, exit_code| pb::Follower {
            name: "shop".into(),
            manager: "m1".into(),
            stacks: vec![pb::FollowedStack {
                stack: "shop".into(),
                commit: "abc".into(),
                state: state.into(),
                exit_code,
                log: format!("{}\nfailed to build", "x".repeat(REASON_BYTES_MAX)),
                ..Default::default()
            }],
            ..Default::default()
        };
        let good = || with(FollowState::Deployed, 0);
        for (follower, expected) in [
            (good(), ""),
            (with(FollowState::NoRoom, 0), ""),
            (with(FollowState::Replaced, 1), ""),
            (with(FollowState::Failed, 1), "commit/shop/abc: failed to build"),
            (with(FollowState::Deploying, 1), "commit/shop/abc: failed to build"),
            (pb::Follower { error: "refused".into(), ..good() }, "follow/shop: refused"),
            (pb::Follower { error: "refused".into(), is_paused: true, ..good() }, ""),
            (pb::Follower { manager: String::new(), looked_at: 1, ..good() }, ""),
            (
                pb::Follower { manager: String::new(), ..good() },
                "follow/shop: its manager is down, and no other one has taken over",
            ),
        ] {
            let found = of_follower(&follower, UNSEEN_MS + 1).into_iter().map(|it| format!("{}: {}", it.id, it.reason));
            assert_eq!(found.collect::<String>(), expected);
        }
    }
}
