//! Decides which saved state a restore takes, and whether this machine may take it.

use anyhow::{bail, ensure};
use skep_backup::SnapshotInfo;
use skep_manager::backups::utc_time;
use skep_proto::pb::{self, BackupTargetMode};

use super::archive::saved_at;

/// Returns the states among which a restore takes the first. `before` is 0 without a limit.
pub(super) fn usable_states(
    mut states: Vec<SnapshotInfo>,
    has_damaged_state: bool,
    before: u64,
) -> anyhow::Result<Vec<SnapshotInfo>> {
    if before > 0 {
        let oldest = utc_time(states.iter().map(saved_at).min().unwrap_or(0));
        states.retain(|it| saved_at(it) <= before);
        ensure!(!states.is_empty(), "its oldest state was saved at {oldest}; give a later time");
    } else if has_damaged_state {
        bail!("a state is damaged, which may be the newest; add `--before 0s` to take the newest of the others");
    }
    Ok(states)
}

/// Returns the name of the target, if the swarm of this node is an earlier restore of the same kind from it.
/// `own` is the target with the same location and prefix in that swarm.
pub(super) fn continued_target(
    own: Option<&pb::BackupTarget>,
    request: &pb::RestoreSwarmRequest,
) -> anyhow::Result<String> {
    let is_too_new = |it: &pb::StateCopy| (1..it.saved_at).contains(&request.before);
    let what = match own {
        Some(it) if it.is_active() => bail!(
            "restore the swarm: it runs on this node, and writes to this target; restore single volumes with \
             `skep volume snapshot restore`, or use another machine"
        ),
        None => "is already part of a swarm",
        Some(it) if it.mode() == BackupTargetMode::Trial && !request.is_trial => "has a trial of it",
        Some(it) if it.mode() != BackupTargetMode::Trial && request.is_trial => "has a real restore of it",
        Some(it) if it.state.as_ref().is_some_and(is_too_new) => "has a later state of it",
        Some(it) => return Ok(it.name.clone()),
    };
    bail!("restore the swarm: this node {what}; use another machine, or run `skep swarm leave --force` first")
}

/// Returns whether newer data in other targets counts. A trial tests one target while its original goes on, and
/// `--before` asks for older data.
pub(super) fn wants_newest(request: &pb::RestoreSwarmRequest) -> bool {
    request.before == 0 && !request.is_trial
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use skep_backup::ContentId;

    use super::*;

    fn assert_outcome(result: anyhow::Result<String>, expected: Result<&str, &str>) {
        match (result, expected) {
            (Ok(value), Ok(expected)) => assert_eq!(value, expected),
            (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{part:?} is not in: {error}"),
            (result, _) => panic!("{result:?} is not {expected:?}"),
        }
    }

    #[test]
    fn restore_takes_the_newest_state_within_its_time() {
        let state = |millis: u64| SnapshotInfo {
            id: ContentId::of(&millis.to_le_bytes()),
            time: UNIX_EPOCH + Duration::from_millis(millis),
            hostname: String::new(),
            tags: Vec::new(),
            files: 1,
            bytes: 1,
            added_bytes: 1,
        };
        for (has_damage, before, expected) in [
            (false, 0, Ok("3000")),
            (false, 3_000, Ok("3000")),
            (false, 2_999, Ok("1000")),
            (false, 999, Err("1970-01-01 00:00:01 UTC; give a later time")),
            (true, 0, Err("a state is damaged")),
            (true, 9_000, Ok("3000")),
        ] {
            let states = usable_states(vec![state(3_000), state(1_000)], has_damage, before);
            assert_outcome(states.map(|all| saved_at(&all[0]).to_string()), expected);
        }
    }

    #[test]
    fn node_in_a_swarm_only_continues_the_same_restore() {
        use BackupTargetMode::{Active, ReadOnly, Trial};
        for (mode, is_trial, before, expected) in [
            (None, false, 0, Err("already part of a swarm")),
            (Some(Active), false, 0, Err("writes to this target")),
            (Some(Active), true, 0, Err("writes to this target")),
            (Some(ReadOnly), false, 0, Ok("safe")),
            (Some(ReadOnly), true, 0, Err("has a real restore")),
            (Some(Trial), true, 0, Ok("safe")),
            (Some(Trial), false, 0, Err("has a trial")),
            (Some(ReadOnly), false, 50, Ok("safe")),
            (Some(ReadOnly), false, 49, Err("has a later state")),
        ] {
            let own = mode.map(|mode| pb::BackupTarget {
                name: "safe".to_owned(),
                mode: mode.into(),
                state: Some(pb::StateCopy { saved_at: 50, ..Default::default() }),
                ..Default::default()
            });
            let request = pb::RestoreSwarmRequest { is_trial, before, ..Default::default() };
            assert_outcome(continued_target(own.as_ref(), &request), expected);
        }
    }
}
