//! Says what the user must do after the restore of a swarm.

use skep_manager::store::State;
use skep_proto::pb;

/// The facts about a restored swarm on which the advice depends.
#[derive(Default)]
pub(super) struct Aftermath<'a> {
    is_trial: bool,
    has_autolock: bool,
    has_lost_nodes: bool,
    targets: Vec<&'a pb::BackupTarget>,
}

impl<'a> Aftermath<'a> {
    pub(super) fn of(state: &'a State, is_trial: bool) -> Self {
        Self {
            is_trial,
            has_autolock: state.cluster().is_some_and(|cluster| cluster.lock.key.is_some()),
            has_lost_nodes: state.nodes().any(|node| !node.has_contact()),
            targets: state.backup_targets().collect(),
        }
    }

    /// Returns one notice for each thing that remains to do.
    pub(super) fn advice(&self) -> Vec<String> {
        let mut advice = Vec::new();
        if self.has_autolock {
            advice.push(
                "Autolock is on. Store the output of `skep swarm unlock-key` before this daemon restarts.".to_owned(),
            );
        }
        if self.is_trial {
            advice.push(
                "This trial writes to no target, sends no notifications, and starts no scheduled job. Its tasks reach \
                 only their own networks and the addresses of --reach. End it with `skep swarm leave --force`."
                    .to_owned(),
            );
            return advice;
        }
        if self.has_lost_nodes {
            advice.push(
                "Add nodes with `skep swarm join-token`, and remove the lost ones with `skep node rm --force`."
                    .to_owned(),
            );
        }
        for target in self.targets.iter().filter(|it| !it.is_active() && !it.is_automatic()) {
            let name = &target.name;
            advice.push(match target.is_copy_of_nodes() {
                true => format!("When all volumes have new snapshots, run `skep backup-target rm {name}`."),
                false => format!(
                    "WARNING: target {name} is read-only and gets NO BACKUPS until you run `skep backup-target resume {name}`."
                ),
            });
        }
        advice
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::pb::BackupTargetMode::{Active, ReadOnly, Trial};

    use super::*;

    #[test]
    fn advice_names_only_the_commands_that_remain() {
        let target = |mode: pb::BackupTargetMode, writer: &str| pb::BackupTarget {
            name: "safe".to_owned(),
            location: "/safe".to_owned(),
            mode: mode.into(),
            writer: writer.to_owned(),
            ..Default::default()
        };
        let targets = [target(Active, "w"), target(ReadOnly, "w"), target(ReadOnly, ""), target(Trial, "w")];
        let with = |position: usize| Aftermath { targets: vec![&targets[position]], ..Aftermath::default() };
        let table: [(Aftermath<'_>, &[&str]); 5] = [
            (with(0), &[]),
            (with(1), &["skep backup-target resume safe"]),
            (with(2), &["skep backup-target rm safe"]),
            (Aftermath { has_lost_nodes: true, ..with(0) }, &["skep swarm join-token"]),
            (
                Aftermath { is_trial: true, has_autolock: true, has_lost_nodes: true, ..with(3) },
                &["skep swarm unlock-key", "skep swarm leave --force"],
            ),
        ];
        for (facts, expected) in table {
            let advice = facts.advice();
            assert_eq!(Vec::from_iter(advice.iter().filter_map(|text| text.split('`').nth(1))), expected);
        }
    }
}
