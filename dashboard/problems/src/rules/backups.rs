//! The problems of snapshots and of their targets.

use skep_proto::model::backup::NODES;
use skep_proto::model::data::source_text;
use skep_proto::pb::{self, BackupTargetMode};

use super::Finding;
use super::pace::slow_pace;
use super::tracking::lack_of_tracking;
use crate::words::{Tone, duration, encode, quote};

/// The first copy of the managers' state is missing after this time.
const FIRST_COPY_MS: u64 = 300_000;

/// The leader saves the state at least once an hour. After this time, it has missed two copies.
const COPY_AGE_MAX_MS: u64 = 3 * 3_600_000;

pub(super) fn of_target(target: &pb::BackupTarget, now: u64) -> Option<Finding> {
    let name = &target.name;
    let state = target.state.clone().unwrap_or_default();
    let problem =
        |part: &str, title: String| Finding::new(format!("target/{name}{part}"), Tone::Bad, title, "/ui/backups");
    let unsaved = problem("/state", format!("The state of the swarm is not saved in {name}"));
    // The automatic target gets the state with the first volume. Nobody must attend to its short failures.
    let is_failing = (1..now.saturating_sub(FIRST_COPY_MS)).contains(&state.failing_since);
    let is_quiet = target.is_dormant() || !is_failing || state.failure() == pb::BackupFailure::HolderFull;
    if target.is_automatic() && is_quiet {
        return None;
    }
    match target.mode() {
        BackupTargetMode::Trial => {
            let trial = problem("", format!("Backup target {name} is read-only"));
            let advice = "keep no new data here; restore without `--trial` to replace the original swarm";
            Some(Finding { tone: Tone::Warning, ..trial }.because("this swarm is a trial restore", advice))
        }
        BackupTargetMode::ReadOnly if target.is_copy_of_nodes() => None,
        BackupTargetMode::ReadOnly => {
            let advice = format!("if the former swarm is gone, run `skep backup-target resume {}`", quote(name));
            let reason = "this swarm was restored, and saves nothing there";
            Some(problem("", format!("Backup target {name} is read-only")).because(reason, &advice))
        }
        BackupTargetMode::Active if !state.error.is_empty() => {
            let reason = format!("{}; {}", state.error, newest("copy", state.saved_at, now));
            Some(unsaved.because(&reason, "remove the cause; the leader tries again by itself"))
        }
        BackupTargetMode::Active => {
            let due =
                if state.saved_at == 0 { target.created_at + FIRST_COPY_MS } else { state.saved_at + COPY_AGE_MAX_MS };
            (now > due).then(|| unsaved.because(&newest("copy", state.saved_at, now), "check the speed of the target"))
        }
    }
}

/// Returns the problem of a recovery key that no user has, once it opens a snapshot.
pub(super) fn of_key(target: &pb::BackupTarget, volumes: &[pb::VolumeBackup]) -> Option<Finding> {
    let name = &target.name;
    let has_snapshots = volumes.iter().filter_map(|it| it.status(name)).any(pb::RepositoryStatus::has_snapshot);
    let title = "Only the manager has the recovery key of the snapshots";
    let finding = Finding::new(format!("key/{name}"), Tone::Warning, title, "/ui/backups").because(
        "the swarm has one manager; if it is lost, the snapshots on the other nodes cannot be read without the key",
        &format!("run `skep backup-target key {name}`, and store the key outside the swarm"),
    );
    (target.is_key_at_risk && has_snapshots).then_some(finding)
}

/// Returns the problems of a volume. A read-only target is one problem for all of its volumes.
pub(super) fn of_volume(volume: &pb::VolumeBackup, targets: &[pb::BackupTarget], now: u64) -> Vec<Finding> {
    if volume.name.is_empty() {
        return vec![unprotected(volume, !targets.is_empty())];
    }
    let mut found = held_targets(volume);
    found.extend(super::damage::of_volume(volume));
    found.extend(super::tracking::of_volume(volume, now));
    let subject = format!("volume {} on {}", volume.volume, volume.node_name);
    let command =
        |verb: &str| format!("remove the cause, and run `skep volume snapshot {verb} {}`", quote(&volume.volume));
    let page = format!("/ui/backups?q={}", encode(&volume.volume));
    for status in volume.repositories.iter().filter(|status| status.is_wanted()) {
        let target = &status.target;
        let problem = |kind: &str, tone: Tone, title: String| {
            Finding::new(format!("{kind}/{}/{target}", volume.name), tone, title, page.clone())
        };
        let is_lasting = status.failures >= 2 || status.needed_pause_ms > 0;
        let (tone, title) = match status {
            _ if targets.iter().any(|it| it.name == *target && !it.is_active()) => continue,
            _ if status.is_beside_data && status.error.is_empty() && !volume.has_snapshot() => {
                let title = format!("There is no copy of {subject} on another node");
                let advice = format!(
                    "wait for the next snapshot, or run `skep volume snapshot create {}`",
                    quote(&volume.volume)
                );
                let reason = "it has come to the node that keeps its snapshots";
                found.push(problem("snapshot", Tone::Bad, title).because(reason, &advice).passing(true));
                continue;
            }
            _ if is_overdue(status, now) => (Tone::Bad, format!("The snapshot of {subject} to {target} is overdue")),
            _ if status.error.is_empty() => continue,
            _ if !volume.has_snapshot() => {
                (Tone::Bad, format!("There is no copy of {subject}: its snapshot to {target} failed"))
            }
            _ if target == NODES && !is_lasting => continue,
            _ if status.needed_pause_ms > 0 => (Tone::Bad, format!("No snapshot of {subject} fits its pause")),
            _ => (Tone::Warning, format!("The snapshot of {subject} to {target} failed")),
        };
        let cause = if status.error.is_empty() { "two scheduled runs have not finished" } else { &status.error };
        let snapshot = if status.is_beside_data { "snapshot on another node" } else { "snapshot" };
        let reason = format!("{cause}; {}", newest(snapshot, status.saved_at, now));
        // The first retry follows within seconds, and mends an interruption by a restart.
        let may_pass = !is_lasting && !is_overdue(status, now);
        let advice = if status.advice.is_empty() { command("create") } else { status.advice.clone() };
        found.push(problem("snapshot", tone, title).because(&reason, &advice).passing(may_pass));
    }
    found.extend(long_pause(volume, &subject, &page));
    found
}

/// Returns whether a problem is a failure of the automatic target that an absent node explains.
pub(super) fn follows_from_outage(problem: &Finding) -> bool {
    problem.id == format!("target/{NODES}/state")
}

fn held_targets(volume: &pb::VolumeBackup) -> Vec<Finding> {
    let held = volume.repositories.iter().filter(|status| status.holds_target && volume.is_protected());
    let reason = format!(
        "volume {} on {} holds its files, so the backups are lost with that node; this volume gets no snapshots there",
        volume.volume, volume.node_name
    );
    let advice = "use a target outside the swarm, or accept this with `x-skep: {backup: false}` on the volume; if the \
                  target's files have moved, repeat `skep backup-target add`";
    let finding = |pb::RepositoryStatus { target, .. }: &pb::RepositoryStatus| {
        let title = format!("Backup target {target} is stored in the swarm itself");
        Finding::new(format!("inside/{}/{target}", volume.name), Tone::Warning, title, "/ui/backups")
            .because(&reason, advice)
    };
    held.map(finding).collect()
}

/// Returns the last pause of a volume, if it is a problem of its own.
pub(super) fn long_pause_ms(volume: &pb::VolumeBackup) -> Option<u64> {
    let newest = volume.repositories.iter().filter(|it| it.is_wanted()).max_by_key(|it| it.tried_at)?;
    let breaks_promise = slow_pace(volume).is_some_and(|pace| pace.is_for_recovery);
    (newest.has_long_pause && newest.error.is_empty() && !breaks_promise).then_some(newest.pause_ms)
}

fn long_pause(volume: &pb::VolumeBackup, subject: &str, page: &str) -> Option<Finding> {
    let pause = duration(long_pause_ms(volume)?);
    let title = format!("The snapshots of {subject} interrupt its services");
    let reason = match slow_pace(volume) {
        Some(pace) => format!("the last pause took {pause}, and the volume gets a snapshot only {pace}"),
        None => format!("the last pause took {pause}, because of many or busy files"),
    };
    let reason = reason + &lack_of_tracking(volume);
    let advice =
        "use `tar_command` for a database or `mode: live` for other files, or accept it with a larger `max_pause`";
    Some(Finding::new(format!("pause/{}", volume.name), Tone::Warning, title, page.to_owned()).because(&reason, advice))
}

fn unprotected(data: &pb::VolumeBackup, has_target: bool) -> Finding {
    let title = format!("The data in {} has no backup", source_text(&data.source));
    let finding =
        Finding::new(format!("unprotected/{}/{}", data.stack, data.source), Tone::Warning, title, "/ui/backups");
    if !has_target {
        return finding.because(
            "it has backup settings, but the swarm has no target",
            "add a node, or run `skep backup-target add`",
        );
    }
    finding.because(
        "its task needs the files on this node, and they get no snapshots: they have mount options, several replicas \
         write them, or the folder may belong to the machine or to a person",
        "add `:ro` if the service only reads it; otherwise put the data into a named volume, give a bind mount \
         `x-skep: {backup: true}`, or accept this with `x-skep: {backup: false}` on its mount",
    )
}

/// Returns whether a snapshot should have been stored by now.
pub fn is_overdue(status: &pb::RepositoryStatus, now: u64) -> bool {
    (1..=now).contains(&status.overdue_at)
}

fn newest(what: &str, at: u64, now: u64) -> String {
    if at == 0 {
        format!("there is no {what} yet")
    } else {
        format!("the last {what} is {} old", duration(now.saturating_sub(at)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_failure_on_other_nodes_is_a_problem_without_a_copy_or_with_a_lasting_cause() {
        for (saved_at, saved_elsewhere_at, needed_pause_ms, expected) in [
            (0, 0, 0, Some((Tone::Bad, true))),
            (0, 0, 13_000, Some((Tone::Bad, false))),
            (1, 0, 13_000, Some((Tone::Bad, false))),
            (1, 0, 0, None),
            (0, 1, 0, None),
        ] {
            let failed = pb::RepositoryStatus {
                target: NODES.into(),
                wanted_since: 1,
                failures: 1,
                error: "failed".into(),
                saved_at,
                needed_pause_ms,
                ..Default::default()
            };
            let other = pb::RepositoryStatus { saved_at: saved_elsewhere_at, ..Default::default() };
            let volume =
                pb::VolumeBackup { name: "db".into(), repositories: vec![failed, other], ..Default::default() };
            let found = of_volume(&volume, &[], 2).pop().filter(|it| !follows_from_outage(it));
            assert_eq!(found.map(|it| (it.tone, it.may_pass)), expected, "{saved_at} {needed_pause_ms}");
        }
    }

    #[test]
    fn each_failure_of_a_wanted_backup_is_one_problem() {
        type Edit = fn(&mut pb::RepositoryStatus, &mut pb::BackupTarget);
        let cases: [(Edit, &str); 10] = [
            (|_, _| {}, ""),
            (|it, _| it.has_long_pause = true, "pause/db Warning"),
            (|it, _| it.error = "full".into(), "snapshot/db/s3 Warning"),
            (|it, _| it.overdue_at = 9, "snapshot/db/s3 Bad"),
            (|it, _| it.check_error = "damaged".into(), "check/db/s3 Bad"),
            (|it, _| (it.error, it.wanted_since) = ("full".into(), 0), ""),
            (|it, target| (it.overdue_at, target.mode) = (9, BackupTargetMode::ReadOnly.into()), "target/s3 Bad"),
            (|_, target| target.state.as_mut().unwrap().error = "full".into(), "target/s3/state Bad"),
            (|_, target| target.state.as_mut().unwrap().saved_at = 1, "target/s3/state Bad"),
            (|_, target| target.state = None, "target/s3/state Bad"),
        ];
        let now = COPY_AGE_MAX_MS * 2;
        for (edit, expected) in cases {
            let state = Some(pb::StateCopy { saved_at: now, ..Default::default() });
            let mut target = pb::BackupTarget { name: "s3".into(), state, ..Default::default() };
            let mut status = pb::RepositoryStatus {
                target: "s3".into(),
                wanted_since: 1,
                saved_at: 1,
                overdue_at: now + 1,
                ..Default::default()
            };
            edit(&mut status, &mut target);
            let volume = pb::VolumeBackup { name: "db".into(), repositories: vec![status], ..Default::default() };
            let found = of_target(&target, now).into_iter().chain(of_volume(&volume, &[target], now));
            assert_eq!(Vec::from_iter(found.map(|it| format!("{} {:?}", it.id, it.tone))).join(", "), expected);
        }
    }
}
