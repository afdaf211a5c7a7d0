//! Names the changes of other commands that a deploy undoes.

use std::collections::BTreeSet;

use skep_api::diff::{self, FieldChange};
use skep_proto::model::ServiceName;
use skep_proto::model::stack::recorded_specs;
use skep_proto::pb::{self, StackState};

use super::draft::StackDraft;

/// Returns the name of a changed field, with the name of a variable or the address of a route. It has no other value.
fn name_of(change: &FieldChange) -> String {
    match (change.name(), change.path.split([' ', ',']).nth(1)) {
        ("Env", Some(name)) => format!("variable {name}"),
        ("Routes", Some(address)) => format!("route {address}"),
        (field, _) => field.to_owned(),
    }
}

impl StackDraft<'_> {
    /// Adds a notice to each service that differs from the last completed revision, and loses that difference.
    pub(super) fn announce_undone_changes(&mut self) {
        let Some(newest) = self.newest().filter(|it| it.state() == StackState::Completed) else { return };
        // A rollback may have returned to changes by hand.
        let newest = super::source_of(self.state, self.name, newest.number).unwrap_or(newest);
        for recorded in recorded_specs(newest) {
            let Ok(key) = ServiceName::new(&recorded.name).map(|name| name.folded()) else { continue };
            let Some((_, wanted)) = self.wanted.get(&key) else { continue };
            let names = match self.live.get(&key) {
                Some(live) if live.spec == *wanted => continue,
                Some(live) => {
                    let live = pb::ServiceSpec::from(&live.spec);
                    let (mut by_hand, next) = (diff::changes(&recorded, &live), diff::changes(&live, &wanted.into()));
                    by_hand.retain(|change| next.iter().any(|it| it.path == change.path));
                    BTreeSet::from_iter(by_hand.iter().map(name_of))
                }
                None if wanted.job.remove_after.is_some() => continue,
                None => ["its removal".to_owned()].into(),
            };
            if !names.is_empty() {
                let (service, names) = (&recorded.name, Vec::from_iter(names).join(", "));
                self.notice_for(service, &format!("the deploy undoes changes by hand in service {service}: {names}"));
                self.plan.undone.push(format!("{service}: {names}"));
            }
        }
    }
}
