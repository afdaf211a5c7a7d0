//! The problems of stacks that follow a branch.

use skep_proto::pb::{self, FollowState};

use super::Finding;
use crate::html::{Tone, now_ms, url};

/// A follower without a manager is a problem after this time.
const UNSEEN_MS: u64 = 5 * 60 * 1_000;

/// After the error, a reason has the last lines of a log that fit into this size.
const REASON_BYTES_MAX: usize = 900;

/// A command begins each line of its error with this text.
const ERROR_PREFIX: &str = "skep: ";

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
    let id = format!("commit/{stack}/{commit}");
    Some(Finding::new(id, Tone::Warning, title, url("stacks", stack)).because(&reason_of(&entry.log), advice))
}

/// Returns the error of a command, and then the end of its other output.
fn reason_of(log: &str) -> String {
    let mut parts: Vec<&str> = log.lines().filter_map(|line| line.strip_prefix(ERROR_PREFIX)).collect();
    let (place, mut size) = (parts.len(), 0);
    for line in log.lines().rev().filter(|line| !line.is_empty() && !line.starts_with(ERROR_PREFIX)) {
        size += line.len() + 1;
        if size > REASON_BYTES_MAX && !parts.is_empty() {
            break;
        }
        parts.insert(place, line);
    }
    parts.join(" | ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_begins_with_the_cause() {
        assert_eq!(reason_of("one\n\ntwo\nskep: failed\nskep: why"), "failed | why | one | two");
    }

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
