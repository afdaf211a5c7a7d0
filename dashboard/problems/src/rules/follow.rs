//! The problems of stacks that follow a branch.

use skep_proto::model::Moment;
use skep_proto::model::follow::follow_command;
use skep_proto::model::stack::stack_of;
use skep_proto::model::text::shorten;
use skep_proto::pb::{self, FollowState};

use super::Finding;
use crate::summary::ServiceSummary;
use crate::words::{Tone, now_ms, url};

/// A follower without a manager is a problem after this time.
const UNSEEN_MS: u64 = 5 * 60 * 1_000;

/// A job of a release, or the wait of a commit for a release, is a problem after this time.
const WAIT_MS: u64 = 5 * 60 * 1_000;

/// A reason has the error, and the last lines of the log that also fit into this size.
const REASON_BYTES_MAX: usize = 900;

/// A command begins each line of its error with this text.
const ERROR_PREFIX: &str = "skep: ";

/// Adds the problems of a follower. That of a commit replaces that of its deploy, which has no log.
pub fn add_follower(found: &mut Vec<Finding>, follower: &pb::Follower) {
    let is_told = |entry: &&pb::FollowedStack| entry.has_failed() || !entry.cancelled_by.is_empty();
    for entry in follower.stacks.iter().filter(|_| !follower.is_paused).filter(is_told) {
        found.retain(|problem| !problem.id.starts_with(&format!("deploy/{}/", entry.stack)));
    }
    found.extend(of_follower(follower, now_ms()));
}

/// Drops the failure of a migration once a later commit is deployed. A revert does not run the job again.
pub(super) fn forget_old_jobs(found: &mut Vec<Finding>, followers: &[pb::Follower], services: &[ServiceSummary]) {
    for entry in followers.iter().flat_map(|it| &it.stacks).filter(|it| it.state() == FollowState::Deployed) {
        for service in services.iter().filter(|it| stack_of(&it.spec.labels) == Some(&entry.stack)) {
            let is_old = |run: &pb::JobRun| {
                run.state() == pb::RunState::Failed
                    && run.spec_version != service.version
                    && run.ended_at < entry.ended_at
            };
            if service.last_run().is_some_and(is_old) {
                found.retain(|problem| problem.id != format!("service/{}", service.spec.name));
            }
        }
    }
}

/// Finds the services of a follower's stacks that are reachable without its login.
pub(super) fn of_login(follower: &pb::Follower, services: &[ServiceSummary]) -> Vec<Finding> {
    let (basic, forward) = (follower.spec().basic_auth(), follower.spec().forward_auth());
    if basic.is_empty() && forward.is_empty() {
        return Vec::new();
    }
    let is_own = |stack: &&str| {
        follower.stacks.iter().any(|it| it.stack == *stack && !(follower.makes_previews() && it.preview_id.is_empty()))
    };
    let is_open = |route: &pb::HttpRoute| route.basic_auth.is_empty() && route.forward_auth.is_empty();
    let finding = |ServiceSummary { spec, .. }: &ServiceSummary| {
        let (stack, name) = (stack_of(&spec.labels).filter(is_own)?, &spec.name);
        let (reason, advice) = if spec.ports.is_empty() {
            let option =
                if basic.is_empty() { format!("--forward-auth {forward}") } else { format!("--basic-auth {basic}") };
            spec.routes.iter().any(is_open).then_some(())?;
            ("a route lacks the login of the follower", format!("run `{} {option}`", follow_command(&follower.name)))
        } else {
            (
                "a published port has no login",
                format!("push a commit without the port, or run `skep service rm {name}`"),
            )
        };
        let found =
            Finding::new(format!("public/{name}"), Tone::Warning, format!("{name} is public"), url("stacks", stack));
        Some(found.because(reason, &advice))
    };
    services.iter().filter_map(finding).collect()
}

/// Makes warnings of the problems of previews. If its commit has failed, a preview has only that problem.
pub(super) fn quiet_previews(found: &mut Vec<Finding>, followers: &[pb::Follower], routes: &pb::RouteList) {
    let previews = followers.iter().filter(|it| it.makes_previews() && !it.is_paused).flat_map(|it| &it.stacks);
    for preview in previews.filter(|entry| !entry.preview_id.is_empty()) {
        let prefix = format!("{}_", preview.stack);
        let own = routes.routes.iter().filter(|entry| entry.service.starts_with(&prefix));
        let hosts = Vec::from_iter(own.flat_map(|entry| &entry.route).map(|route| route.host.as_str()));
        let is_own = |problem: &Finding| match problem.id.split_once('/') {
            Some(("service" | "memory", name)) => name.starts_with(&prefix),
            Some(("route" | "certificate", rest)) => {
                rest.split(['/', '%']).next().is_some_and(|it| hosts.contains(&it))
            }
            _ => false,
        };
        found.retain(|problem| !(preview.has_failed() && is_own(problem)));
        found.iter_mut().filter(|problem| is_own(problem)).for_each(|problem| problem.tone = Tone::Warning);
    }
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
            format!("if this lasts, mend the server or the login; `{} --show` has the settings", follow_command(name));
        Some(blind.because(&follower.error, &advice).passing(true))
    } else if follower.manager.is_empty() && now > follower.looked_at + UNSEEN_MS {
        Some(blind.because("its manager is down, and no other one has taken over", "install git on the managers"))
    } else {
        None
    };
    let mut found = Vec::from_iter(blind.into_iter().chain(follower.stacks.iter().filter_map(of_commit)));
    found.extend(follower.stacks.iter().filter_map(|entry| of_wait(entry, now)));
    // The previews share the pause of their follower.
    found.extend(follower.stacks.iter().filter_map(of_pause));
    found.dedup_by(|next, first| next.id == first.id);
    found
}

fn of_pause(entry: &pb::FollowedStack) -> Option<Finding> {
    let (commit, pause) = entry.waiting_commit().zip(entry.pause.as_ref())?;
    let (name, stack) = (&pause.name, &entry.stack);
    let title = format!("{name} is paused, and commit {commit} of {} waits", entry.branch);
    let advice = format!("when the branch is ready, run `{}`", pause.resume_command());
    Some(
        Finding::new(format!("paused/{name}"), Tone::Warning, title, url("stacks", stack))
            .because(&pause.reason(), &advice),
    )
}

fn of_wait(entry: &pb::FollowedStack, now: u64) -> Option<Finding> {
    let stack = &entry.stack;
    let (reason, advice) = entry.wait.as_ref().filter(|wait| now >= wait.since + WAIT_MS)?.describe(stack, Moment(now));
    let title = format!("The release of {stack} does not end");
    Some(Finding::new(format!("release/{stack}"), Tone::Warning, title, url("stacks", stack)).because(&reason, &advice))
}

fn of_commit(entry: &pb::FollowedStack) -> Option<Finding> {
    let (stack, commit) = (&entry.stack, entry.short_commit());
    if let Some((reason, advice)) = entry.stale_files() {
        let title = format!("{stack} runs with old files");
        return Some(
            Finding::new(format!("stale/{stack}"), Tone::Warning, title, url("stacks", stack)).because(&reason, advice),
        );
    }
    let retry = format!(
        "push a correction, or remove the cause and run `skep stack follow {stack}`; with --logs, it prints the whole log"
    );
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
    let errors = Vec::from_iter(log.lines().filter_map(|line| line.strip_prefix(ERROR_PREFIX))).join("\n");
    let mut parts = Vec::from_iter(Some(shorten(&errors, REASON_BYTES_MAX)).filter(|it| !it.is_empty()));
    let (place, mut size) = (parts.len(), errors.len());
    for line in log.lines().rev().filter(|line| !line.is_empty() && !line.starts_with(ERROR_PREFIX)) {
        size += line.len() + 3;
        if size > REASON_BYTES_MAX && !parts.is_empty() {
            break;
        }
        parts.insert(place, shorten(line, REASON_BYTES_MAX));
    }
    parts.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_begins_with_the_cause() {
        assert_eq!(reason_of("one\n\ntwo\nskep: failed\nskep: why"), "failed\nwhy\none\ntwo");
    }

    #[test]
    fn preview_has_no_errors_and_a_failed_one_only_the_problem_of_its_commit() {
        for (exit_code, expected) in [(0, vec![Tone::Warning, Tone::Bad]), (1, vec![Tone::Bad])] {
            let entry =
                pb::FollowedStack { stack: "p-x".into(), preview_id: "1".into(), exit_code, ..Default::default() };
            let follower = pb::Follower { name: "p-*".into(), stacks: vec![entry], ..Default::default() };
            let mut found =
                Vec::from(["service/p-x_web", "service/p_web"].map(|id| Finding::new(id, Tone::Bad, "", "")));
            quiet_previews(&mut found, &[follower], &pb::RouteList::default());
            assert!(found.iter().map(|it| it.tone).eq(expected), "{exit_code}");
        }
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
        let edited = |edit: &dyn Fn(&mut pb::FollowedStack)| {
            let mut follower = good();
            edit(&mut follower.stacks[0]);
            follower
        };
        let paused = |is_due| {
            let pause = Some(pb::FollowerPause { name: "shop".into(), author: "ann".into(), at: 1, is_rollback: true });
            edited(&|it| (it.pause, it.head) = (pause.clone(), Some(pb::HeldCommit { commit: "def".into(), is_due })))
        };
        let waiting =
            |since| edited(&|it| it.wait = Some(pb::FollowerWait { job: "migrate".into(), since, is_rollback: false }));
        for (follower, expected) in [
            (good(), ""),
            (paused(false), ""),
            (paused(true), "paused/shop: ann has rolled the stack back"),
            (waiting(2), ""),
            (waiting(1), "release/shop: the job migrate has run for 5 minutes"),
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
