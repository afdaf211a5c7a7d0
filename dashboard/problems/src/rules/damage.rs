//! The problems of the stored data of a volume: damage, and space that is not freed.

use skep_proto::pb;

use super::Finding;
use crate::words::{Tone, encode, quote};

/// Damage also counts for a volume that gets no further snapshots, because a user may still restore it.
pub(super) fn of_volume(volume: &pb::VolumeBackup) -> Vec<Finding> {
    let mut found = Vec::new();
    let command = |verb: &str| format!("`skep volume snapshot {verb} {}`", quote(&volume.volume));
    let page = format!("/ui/backups?q={}", encode(&volume.volume));
    for status in &volume.repositories {
        let subject = format!("volume {} on {} in {}", volume.volume, volume.node_name, status.target);
        let mut add = |kind: &str, tone: Tone, title: String, reason: &str, advice: &str| {
            if !reason.is_empty() {
                let id = format!("{kind}/{}/{}", volume.name, status.target);
                found.push(Finding::new(id, tone, title, page.clone()).because(reason, advice));
            }
        };
        let is_wanted = status.is_wanted();
        let step = if is_wanted {
            format!("{} stores the data again that the volume still has", command("create"))
        } else {
            format!("run {}", command("check"))
        };
        let advice = format!("remove the cause; {step}; remove only the snapshots that stay damaged");
        add("check", Tone::Bad, format!("The snapshots of {subject} failed their check"), &status.check_error, &advice);
        if is_wanted {
            let title = format!("The old snapshots of {subject} do not expire");
            let advice = "allow deletions in the target, or it fills up; the next snapshot tries again";
            add("expiry", Tone::Warning, title, &status.expiry_error, advice);
            let title = format!("The unused data of {subject} is not deleted");
            let advice =
                "remove the cause or the damaged snapshots, or the target fills up; Skep tries again by itself";
            add("prune", Tone::Warning, title, &status.prune_error, advice);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_damage_stays_a_problem_after_the_last_snapshot() {
        for (wanted_since, expected) in [(1, "check/db/s3 expiry/db/s3 prune/db/s3"), (0, "check/db/s3")] {
            let [check_error, expiry_error, prune_error] = ["rot", "denied", "denied"].map(String::from);
            let target = "s3".into();
            let status = pb::RepositoryStatus {
                target,
                wanted_since,
                check_error,
                expiry_error,
                prune_error,
                ..Default::default()
            };
            let volume = pb::VolumeBackup { name: "db".into(), repositories: vec![status], ..Default::default() };
            assert_eq!(Vec::from_iter(of_volume(&volume).into_iter().map(|it| it.id)).join(" "), expected);
        }
    }
}
