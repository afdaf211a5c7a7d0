//! Says that data has no backup, as long as the swarm has no target.

use skep_proto::model::backup_policy::policy_text;

use super::config_files::is_config_file;
use super::coverage::covered;
use crate::data::explain::bound_data;
use crate::store::{DataClaim, State};

/// Returns the note for a caller who sees `stacks`, or all if there are none. Returns an empty text if
/// there is nothing to say.
pub(super) fn of_missing_target(state: &State, stacks: &[String]) -> String {
    if state.backup_targets().next().is_some() || state.cluster().is_none_or(|it| it.spec.hides_backup_note) {
        return String::new();
    }
    // Data with settings is either excluded on purpose, or a problem of its own.
    let lacks = |claim: &&DataClaim| {
        let has_no_settings = state
            .service_by_name(&claim.service)
            .is_some_and(|it| policy_text(&it.spec.labels, &claim.target).is_empty());
        let is_visible = stacks.is_empty() || stacks.iter().any(|stack| stack.eq_ignore_ascii_case(&claim.stack));
        let is_data = claim.is_filled() && !is_config_file(&claim.source, &claim.target);
        has_no_settings && is_visible && is_data && !claim.is_shared
    };
    let copies = covered(state);
    let only_read = copies.values().filter(|it| it.claims.is_empty()).map(|it| &*it.claim);
    let written = state.claims().iter().map(|it| &**it).filter(|it| state.claimant(it).is_some());
    let names = bound_data(written.chain(only_read).filter(lacks)).join(", ");
    if names.is_empty() {
        return names;
    }
    format!(
        "the swarm has no backup target, so this data has no backup: {names}; run `skep backup-target add`, or hide \
         this note with `skep swarm update --backup-note=false`"
    )
}

#[cfg(test)]
mod tests {
    use skep_proto::pb;

    use super::*;
    use crate::backups::targets;
    use crate::backups::tests::add_database;
    use crate::fixture::World;

    #[test]
    fn note_names_only_visible_data_without_settings_and_without_a_target() {
        for (policy, has_target, stack, expected) in [
            ("", false, None, true),
            ("", true, None, false),
            ("false", false, None, false),
            ("", false, Some("other"), false),
        ] {
            let mut world = World::new(2);
            add_database(&mut world, policy);
            if !has_target {
                let request = pb::BackupTargetRequest { name: "safe".into(), force: true };
                world.apply(targets::removal(&world.state, &request).unwrap());
            }
            let note = of_missing_target(&world.state, &Vec::from_iter(stack.map(String::from)));
            assert_eq!((note.contains("volume db of"), note.is_empty()), (expected, !expected), "{note}");
        }
    }
}
