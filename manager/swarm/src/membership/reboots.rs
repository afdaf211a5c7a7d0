//! Ends the drain of a node that has returned from `skep node reboot`. The command may be gone by then, because it can
//! run on that very machine. If the command is gone before the reboot, its drain ends too.

use skep_proto::model::reboot::{DRAIN_LEASE, RebootMark, RebootStage};
use skep_proto::model::{Availability, Moment, Node, NodeState};

use skep_manager_state::store::Change;

/// Returns the change that a rebooting node needs now. The leader has been in office since `led_since`.
pub(super) fn after_reboot(node: &Node, led_since: Moment, now: Moment) -> Option<Change> {
    let mark = RebootMark::of(&node.spec)?;
    let RebootStage::Away { boot, availability } = mark.stage else { return None };
    let mut spec = node.spec.clone();
    let has_booted = node.status.state == NodeState::Ready && node.description.boot != boot;
    let stage = match spec.availability {
        Availability::Drain if has_booted => {
            spec.availability = availability;
            RebootStage::Back
        }
        Availability::Drain
            if node.status.state == NodeState::Ready && now > mark.since.max(led_since) + DRAIN_LEASE =>
        {
            spec.availability = availability;
            RebootStage::Due
        }
        Availability::Drain => return None,
        // A user has ended the drain, so a later one is not that of the command.
        Availability::Active | Availability::Pause => RebootStage::Due,
    };
    RebootMark { stage, since: now, run: mark.run }.write(&mut spec);
    Some(Change::SetNodeSpec { node: node.id, if_version: node.meta.version, spec })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{World, node_id};
    use Availability::{Active, Drain, Pause};

    #[test]
    fn node_gets_its_availability_back_only_after_another_boot() {
        let (world, id) = (World::new(1), node_id(1));
        let (ready, down) = (NodeState::Ready, NodeState::Down);
        let late = Moment(1) + DRAIN_LEASE * 2;
        for (state, boot, before, present, now, expected) in [
            (ready, "old", Active, Drain, Moment(2), None),
            (ready, "old", Active, Drain, late, Some((Active, RebootStage::Due))),
            (down, "old", Active, Drain, late, None),
            (down, "new", Active, Drain, Moment(2), None),
            (ready, "new", Active, Drain, late, Some((Active, RebootStage::Back))),
            (ready, "new", Pause, Drain, Moment(2), Some((Pause, RebootStage::Back))),
            (ready, "new", Drain, Drain, Moment(2), Some((Drain, RebootStage::Back))),
            (ready, "old", Active, Pause, Moment(2), Some((Pause, RebootStage::Due))),
        ] {
            let mut node = Node::clone(world.state.node(id).unwrap());
            (node.status.state, node.description.boot, node.spec.availability) = (state, boot.to_owned(), present);
            let stage = RebootStage::Away { boot: "old".to_owned(), availability: before };
            RebootMark { stage, since: Moment(1), run: String::new() }.write(&mut node.spec);
            let found = after_reboot(&node, Moment(0), now).map(|change| {
                let Change::SetNodeSpec { spec, .. } = change else { panic!("{change:?}") };
                (spec.availability, RebootMark::of(&spec).unwrap().stage)
            });
            assert_eq!(found, expected, "{state:?} {boot} {before:?} {present:?}");
        }
    }
}
