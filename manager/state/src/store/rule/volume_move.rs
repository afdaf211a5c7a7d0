//! Validates and applies the steps of a move of volumes.

use std::time::Duration;

use skep_proto::model::{DataKind, MovePhase, Node, NodeDescription, NodeId, VolumeMove};

use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::super::migrate::OldRule;
use super::check_version;

/// A settled move is kept for at least this long, so that its client learns the result.
const SETTLED_KEPT: Duration = Duration::from_secs(10 * 60);

impl ApplyContext<'_> {
    /// Creates a move or replaces it. The version of a node does not change, so a move causes no
    /// conflict for a user's update.
    pub(in super::super) fn set_volume_move(&mut self, next: VolumeMove) -> Result<(), Refusal> {
        let target = self.state.node(next.target).ok_or(Refusal::NoNode(next.target))?;
        let before = target.status.volume_moves.iter().find(|it| it.id == next.id);
        check_version("move", &next.id, before.map_or(0, |it| it.version), next.version)?;
        self.check_step(before, &next).map_err(Refusal::VolumeMove)?;
        let is_commit = next.phase == MovePhase::Committed && before.is_some_and(|it| !it.has_ended());
        let is_finished = next.phase == MovePhase::Committed
            && before.is_some_and(|it| it.has_ended() && !it.is_target_done)
            && next.is_target_done;
        self.effects.changed.scheduling |= before.is_some_and(VolumeMove::holds_users) && next.has_ended();
        self.effects.changed.assignments.extend([next.source, next.target]);
        if is_commit {
            self.commit_move(&next);
        }
        if is_finished && !next.error.is_empty() && !self.state.follows(OldRule::NoDataIdentity) {
            self.forget_lost_copies(&next);
        }
        let (at, next) = (self.at, VolumeMove { version: self.state.index, updated_at: self.at, ..next });
        self.edit_node_quietly(next.target, |target| {
            let moves = &mut target.status.volume_moves;
            moves.retain(|it| !it.is_settled() || at.since(it.updated_at) < SETTLED_KEPT);
            match moves.iter_mut().find(|it| it.id == next.id) {
                Some(stored) => *stored = next,
                None => moves.push(next),
            }
        });
        Ok(())
    }

    /// Checks the conditions that another transaction may have changed since the step was planned.
    fn check_step(&self, before: Option<&VolumeMove>, next: &VolumeMove) -> Result<(), &'static str> {
        let overlaps = |other: &VolumeMove| {
            let shares_a_node = other.occupies(next.source) || other.occupies(next.target);
            shares_a_node && other.volumes.iter().any(|name| next.volumes.contains(name))
        };
        match (before, next.phase) {
            (None, MovePhase::Queued) if self.state.volume_moves().any(overlaps) => {
                Err("another move of it has just begun")
            }
            (None, MovePhase::Queued) => Ok(()),
            (Some(before), phase) if phase == before.phase => Ok(()),
            (Some(before), MovePhase::Committed) if before.phase == MovePhase::Copying && before.is_target_done => {
                Ok(())
            }
            (None, _) | (_, MovePhase::Committed) => Err("the target has no complete copy"),
            (Some(before), phase) if before.has_ended() || phase < before.phase => Err("a move never goes back"),
            (_, MovePhase::Copying) if !self.state.tasks_of_move(next).is_empty() => Err("a task still uses it"),
            _ => Ok(()),
        }
    }

    /// Makes the target's copy the current one.
    fn commit_move(&mut self, it: &VolumeMove) {
        self.move_records(it);
        self.move_claims(it);
        for (id, is_here) in [(it.source, false), (it.target, true)] {
            self.edit_node_quietly(id, |node| {
                for name in &it.volumes {
                    node.description.data.volumes.insert(name.clone(), kind_after_move(is_here));
                    node.status.moved_volumes.insert(name.clone(), is_here);
                }
            });
        }
    }

    /// Takes back the volumes that the commit has added to the description of the target.
    fn forget_lost_copies(&mut self, it: &VolumeMove) {
        self.edit_node_quietly(it.target, |node| {
            for name in &it.volumes {
                if node.status.moved_volumes.remove(name).is_some() {
                    node.description.data.volumes.remove(name);
                    node.description.data.marks.sources.remove(name);
                }
            }
        });
    }

    /// Corrects a description that the node has sent before it knew of a committed move. Once a
    /// description shows a move, the later ones need no correction. Neither do those of a target that
    /// has finished the move, because it may have lost the copy since.
    pub(super) fn with_committed_moves(&mut self, id: NodeId, mut description: NodeDescription) -> NodeDescription {
        if self.state.node(id).is_some_and(|node| !node.status.moved_volumes.is_empty()) {
            let has_identities = !self.state.follows(OldRule::NoDataIdentity);
            self.edit_node_quietly(id, |node| {
                let open = &node.status.volume_moves;
                let is_arriving = |name: &String| open.iter().any(|it| it.occupies(id) && it.volumes.contains(name));
                node.status.moved_volumes.retain(|name, is_here| !has_identities || !*is_here || is_arriving(name));
                let (moved, volumes) = (&mut node.status.moved_volumes, &mut description.data.volumes);
                moved.retain(|name, is_here| (volumes.get(name) == Some(&DataKind::Local)) != *is_here);
                volumes.extend(moved.iter().map(|(name, is_here)| (name.clone(), kind_after_move(*is_here))));
                let stored = &node.description.data.marks.sources;
                let marks = moved.keys().filter_map(|name| Some((name.clone(), *stored.get(name)?)));
                description.data.marks.sources.extend(marks);
            });
        }
        description
    }

    /// Wakes the sources and the waiting users of the moves that vanish with their target.
    pub(super) fn release_moves_to(&mut self, target: &Node) {
        for it in target.status.volume_moves.iter().filter(|it| !it.is_settled()) {
            self.effects.changed.assignments.insert(it.source);
            self.effects.changed.scheduling = true;
        }
    }

    pub(in super::super) fn edit_node_quietly(&mut self, id: NodeId, edit: impl FnOnce(&mut Node)) {
        let Some(mut node) = self.state.node(id).map(|node| Node::clone(node)) else { return };
        edit(&mut node);
        self.write_node(id, Some(node));
    }
}

fn kind_after_move(is_here: bool) -> DataKind {
    if is_here { DataKind::Local } else { DataKind::Old }
}
