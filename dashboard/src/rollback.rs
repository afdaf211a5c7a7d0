//! Chooses the revision that a stack's page offers, and shows what a rollback to it changes.

use maud::{Html, html};
use skep_proto::pb::{self, StackAction, StackState};
use tonic::Status;

use crate::diff;
use crate::html::{prose, sentence, time};
use crate::view::ClusterView;

/// Returns the newest good revision before the one whose services run. Rollbacks have left all later ones.
pub(crate) fn target(revisions: &[pb::StackRevision]) -> Option<u64> {
    let follow =
        |number, it: &pb::StackRevision| if it.number == number && it.restores > 0 { it.restores } else { number };
    let running = revisions.iter().rev().fold(revisions.last()?.number, follow);
    let is_good = |it: &&pb::StackRevision| it.number < running && it.shown_state() == StackState::Completed;
    revisions.iter().rfind(is_good).map(|it| it.number)
}

pub(crate) async fn effects(view: &ClusterView<'_>, name: &str, to: u64) -> Result<Html, Status> {
    let request = pb::RollbackStackRequest { name: name.to_owned(), revision: to };
    let plan = view.client.control().get_rollback_plan(request).await?.into_inner();
    let revisions = view.revisions().await?.remove(name).unwrap_or_default();
    Ok(html! {
        @if let Some(it) = revisions.iter().find(|it| it.number == to) {
            p {
                "Revision " (to) " was deployed " (time(it.created_at))
                @if !it.commit.is_empty() { " from commit " code { (it.commit) } }
                @if it.note.is_empty() { "." } @else { ": " strong { (it.note) } }
            }
        }
        @if !plan.changes { p { "The stack already matches this revision." } }
        @for step in &plan.steps {
            @match step.action() {
                StackAction::Keep | StackAction::Orphan => {}
                StackAction::Create => p { "It creates " (step.kind) " " strong { (step.name) } "." },
                StackAction::Update | StackAction::Replace => p { "It changes " (step.kind) " " strong { (step.name) } "." },
                StackAction::Remove => p.bad { "It removes " (step.kind) " " strong { (step.name) } "." },
            }
            @if let Some((before, after)) = step.before.as_ref().zip(step.after.as_ref()) { (diff::of_specs(before, after)) }
            (prose(&step.notice))
        }
        @for problem in &plan.problems {
            p.bad { (sentence(&format!("it will fail to {} ({})", problem.message, problem.subject))) }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offer_is_neither_the_running_revision_nor_one_that_was_left() {
        use StackState::{Completed, RolledBack};
        let cases: [(&[_], _); 5] = [
            (&[(Completed, 0)], None),
            (&[(Completed, 0), (Completed, 0)], Some(1)),
            (&[(Completed, 0), (RolledBack, 0), (Completed, 1)], None),
            (&[(Completed, 0), (Completed, 0), (Completed, 0), (Completed, 2)], Some(1)),
            (
                &[(Completed, 0), (Completed, 0), (Completed, 0), (Completed, 2), (RolledBack, 0), (Completed, 4)],
                Some(1),
            ),
        ];
        for (history, expected) in cases {
            let revision = |(&(state, restores), number): (&(StackState, u64), u64)| {
                let outcome = Some(pb::StackOutcome { state: state.into(), ..Default::default() });
                pb::StackRevision { number, restores, outcome, ..Default::default() }
            };
            assert_eq!(target(&Vec::from_iter(history.iter().zip(1..).map(revision))), expected, "{history:?}");
        }
    }
}
