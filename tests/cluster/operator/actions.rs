//! The list of the operator's actions.
//!
//! To add one, write a method of [`Operator`] in the file of its subject, and give it a line in [`WORK`]. The
//! method runs its commands through [`commands`](super::commands), and records in the
//! [`knowledge`](super::knowledge) what must be true afterwards. The checks follow by themselves.

mod backups;
mod broken_sites;
mod damage;
mod disaster;
mod failed_updates;
mod first_files;
mod machines;
mod mistakes;
mod pushes;
mod releases;
mod sleepers;
mod stacks;
mod strangers;
mod undo;

use super::knowledge::{Operator, SHOP};
use super::site::{Client, MACHINES};

/// The result of an action. It is `None` if there is nothing to which the action applies. It is false if
/// the action was refused for a good reason, or if it has missed all data by chance.
type Outcome = Option<bool>;

#[derive(Clone, Copy)]
pub(super) struct Action {
    pub(super) name: &'static str,
    /// The name of an action that gives this one something to do.
    pub(super) cause: Option<&'static str>,
    work: fn(&mut Operator) -> Outcome,
}

macro_rules! action {
    ($method:ident) => {
        Action { name: stringify!($method), cause: None, work: Operator::$method }
    };
    ($method:ident after $cause:ident) => {
        Action { cause: Some(stringify!($cause)), ..action!($method) }
    };
}

/// The actions that remove obstacles, in an order that removes all of them.
pub(super) const REPAIRS: &[Action] = &[
    action!(boot_with_disk after power_off),
    action!(join after remove_node),
    action!(activate after drain),
    action!(scale_back after scale_to_zero),
];

/// All other actions. Each one applies sooner or later in each run.
const WORK: &[Action] = &[
    action!(deploy_again),
    action!(deploy_with_docker),
    action!(deploy_from_another_folder),
    action!(update_service),
    action!(restart_service),
    action!(restart_site),
    action!(rename_service),
    action!(recreate_stack),
    action!(rename_stack),
    action!(scale_to_zero),
    action!(scale_to_two),
    action!(upgrade_to_new_volume),
    action!(forget_override_file),
    action!(remove_mount),
    action!(deploy_old_file after upgrade_to_new_volume),
    action!(deploy_old_file_with_docker after upgrade_to_new_volume),
    action!(roll_back_stack after deploy_again),
    action!(roll_back_service after update_service),
    action!(roll_back_upgrade),
    action!(move_to_another_stack),
    action!(release),
    action!(release_on_new_volume),
    action!(release_without_override_file),
    action!(release_crashing_code),
    action!(release_failing_code),
    action!(release_wrong_protocol),
    action!(release_bad_migration),
    action!(deploy_over_broken_backend),
    action!(release_failing_backend_with_docker),
    action!(roll_back_release),
    action!(roll_back_hotfix),
    action!(push_commits),
    action!(deploy_unrelated_stack after remove_unrelated_stack),
    action!(remove_unrelated_stack after deploy_unrelated_stack),
    action!(save_first_file_during_stop),
    action!(mount_volume_after_rollback),
    action!(fail_update_to_earlier_volume),
    action!(drain),
    action!(drain_with_volumes),
    action!(move_volume),
    action!(prune),
    action!(remove_node),
    action!(power_off),
    action!(boot_without_disk),
    action!(take_snapshot),
    action!(restore_snapshot after take_snapshot),
    action!(restore_snapshot_of_lost_node after take_snapshot),
    action!(recover_node),
    action!(undo_removal),
    action!(undo_restore after take_snapshot),
    action!(damage_target),
    action!(back_up),
    action!(restore),
    action!(lose_all_machines),
    action!(drain_sleeping_stack),
    action!(move_sleeping_stack),
    action!(restore_snapshot_of_sleeping_stack),
    action!(restore_with_sleeping_stack),
    action!(upgrade_sleeping_stack),
];

impl Action {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        WORK.iter().chain(REPAIRS).copied()
    }

    pub(super) fn named(name: &str) -> Self {
        Self::all().find(|action| action.name == name).unwrap_or_else(|| panic!("there is no action {name}"))
    }
}

impl Operator {
    /// Deploys each database as a stack of its own, and takes the first backups.
    pub(super) fn begin(&mut self) {
        self.add_backup_target();
        self.version = self.add_migration();
        self.migrations.insert(self.version);
        for (database, node) in (0..self.databases.len()).zip(self.dice.shuffled(0..MACHINES)) {
            let project = self.first_project(database);
            let line = self.deploy(&project, if database == SHOP { "" } else { "-d" });
            self.deploy_on(node, (self.databases[database].name, project.revision), Client::Skep, &line);
        }
        self.check_shop_at_once();
        self.check();
        self.back_up();
    }

    /// Does an action, and checks the swarm.
    pub(super) fn act(&mut self, action: Action) -> Outcome {
        // An action may need more choices after a race. They must not shift those of the next actions.
        let later = self.dice.split();
        let outcome = (action.work)(self);
        self.dice = later;
        let counts = outcome?;
        self.check();
        self.actions += 1;
        self.note(&format!("action {} is done: {}", self.actions, action.name));
        Some(counts)
    }
}
