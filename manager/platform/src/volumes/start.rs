//! Decides which volumes move together, where they go, and why they cannot move.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager_swarm::data::DataIdentities;
use skep_manager_swarm::data::VolumeUsers;
use skep_manager_swarm::siblings::ClusterMembers;
use skep_proto::model::data::{is_path, source_text};
use skep_proto::model::{Availability, DataKind, Node, NodeId, NodeState, Seed, Slot, Task, VolumeMove, VolumeMoveId};
use skep_proto::pb;

use super::{Handover, MoveError, check_room};
use crate::backups::{is_holder, is_replaced};
use skep_manager_state::store::{State, VolumeUser};
use skep_manager_swarm::data::explain::bound_data;
use skep_manager_swarm::data::{DataView, is_tied_to_data, mark_on};
use skep_manager_swarm::requests::{FreeDisks, lookup};

/// The nodes whose agents accept orders for volumes.
pub(super) type AbleNodes = BTreeSet<NodeId>;

/// Returns the moves for a request. New moves have the version 0, and the others are already under
/// way. Also returns the local volumes that a request for a whole node leaves there.
///
/// # Errors
/// If the volumes cannot move.
pub fn start(
    state: &State,
    request: &pb::MoveVolumesRequest,
    able: &AbleNodes,
    seed: Seed,
) -> Result<(Vec<VolumeMove>, Vec<String>), MoveError> {
    start_with_sizes(state, request, able, MoveSizes::default(), seed)
}

/// The sizes of the source's volumes, and the space on the other nodes.
#[derive(Debug, Default)]
pub(super) struct MoveSizes {
    pub(super) volumes: BTreeMap<String, pb::NodeVolumeUsage>,
    pub(super) free: FreeDisks,
}

impl MoveSizes {
    fn of(&self, volumes: &BTreeSet<String>) -> u64 {
        volumes.iter().filter_map(|name| self.volumes.get(name)?.size_bytes).fold(0, u64::saturating_add)
    }
}

/// Like [`start`], but prefers the targets that have room for the data.
pub(super) fn start_with_sizes(
    state: &State,
    request: &pb::MoveVolumesRequest,
    able: &AbleNodes,
    mut sizes: MoveSizes,
    mut seed: Seed,
) -> Result<(Vec<VolumeMove>, Vec<String>), MoveError> {
    let node = |word: &str| (!word.is_empty()).then(|| lookup::node(state, word)).transpose();
    let (is_whole_node, wanted) = (request.volume.is_empty(), node(&request.target)?);
    let source = match node(&request.source)? {
        Some(source) => source,
        None if is_whole_node => lookup::node(state, "")?,
        None => only_holder(state, &request.volume, wanted).map_err(refusal(&request.volume))?,
    };
    let users = state.volume_users(source);
    if is_whole_node && !source.description.data.is_complete {
        let reason = "it has not reported all its volumes; move the volumes one by one";
        return Err(refusal(&format!("data of node {}", source.description.hostname))(reason.to_owned()));
    }
    let (names, mut staying): (Vec<&String>, Vec<&String>) = match is_whole_node {
        true => local_volumes(source).partition(|name| ties_a_service(state, &users, source, name)),
        false => (vec![&request.volume], Vec::new()),
    };
    let mut moves: Vec<VolumeMove> = Vec::new();
    for name in names {
        if moves.iter().any(|it| it.volumes.contains(name)) {
            continue;
        }
        let is_same = |it: &&VolumeMove| {
            let has_same_nodes = it.source == source.id && wanted.is_none_or(|wanted| wanted.id == it.target);
            has_same_nodes && !it.has_ended() && it.volumes.contains(name)
        };
        if let Some(same) = state.volume_moves().find(is_same) {
            moves.push(same.clone());
            continue;
        }
        let group = VolumeGroup::of(state, &users, source, [name.clone()].into());
        let target = match group.choose_target(wanted, able, &moves, &sizes) {
            // A cluster with a member on each node goes on without this one.
            Err(_) if is_whole_node && state.claims().on_source(name).any(|it| state.is_member(it)) => continue,
            target => target.map_err(refusal(name))?,
        };
        sizes.free.take(target, sizes.of(&group.volumes));
        let new = VolumeMove::new(VolumeMoveId::new(seed.draw()), source.id, target, Vec::from_iter(group.volumes));
        moves.push(VolumeMove { drains: request.drains, ..new });
    }
    if request.drains && moves.iter().any(|it| !it.drains) {
        let reason = "another move is under way; drain the node afterwards";
        return Err(refusal(&format!("data of node {}", source.description.hostname))(reason.to_owned()));
    }
    if is_whole_node {
        check_complete(state, source, &moves)?;
    }
    staying.retain(|name| !moves.iter().any(|it| it.volumes.contains(name)));
    Ok((moves, staying.into_iter().cloned().collect()))
}

/// Refuses a drain that would stop a service whose data stays on the node.
pub(super) fn check_complete(state: &State, source: &Node, moves: &[VolumeMove]) -> Result<(), MoveError> {
    let mut left = state.claims_needed_on(source.id);
    left.retain(|claim| !state.is_member(claim) && !moves.iter().any(|it| it.volumes.contains(&claim.source)));
    if left.is_empty() {
        return Ok(());
    }
    let reason = format!(
        "only the current copy of a volume can move, so the drain would strand {}; put that data into a volume \
         first, or drain without --move-volumes, and let these services wait",
        bound_data(left).join(", ")
    );
    Err(refusal(&format!("data of node {}", source.description.hostname))(reason))
}

fn refusal(volume: &str) -> impl FnOnce(String) -> MoveError + '_ {
    move |reason| MoveError::Refused { volume: volume.to_owned(), reason }
}

fn kind(node: &Node, volume: &str) -> Option<DataKind> {
    node.description.data.volumes.get(volume).copied()
}

fn local_volumes(node: &Node) -> impl Iterator<Item = &String> {
    node.description.data.volumes.iter().filter(|(_, kind)| **kind == DataKind::Local).map(|(name, _)| name)
}

/// Returns the node that a request without a source means.
fn only_holder<'a>(state: &'a State, volume: &str, target: Option<&Node>) -> Result<&'a Node, String> {
    let having = |wanted| state.nodes().map(AsRef::as_ref).filter(move |node| kind(node, volume) == Some(wanted));
    let mut holders: Vec<&Node> = having(DataKind::Local).collect();
    if holders.len() > 1 {
        holders.retain(|node| !is_replaced(state, node, volume));
    }
    if holders.len() > 1 {
        holders.retain(|node| target.is_none_or(|target| target.id != node.id));
    }
    match holders[..] {
        [only] => Ok(only),
        [] => having(DataKind::Shared)
            .chain(having(DataKind::Old))
            .next()
            .ok_or_else(|| "no node has it; see `skep volume ls --cluster`".to_owned()),
        [first, second, ..] => Err(format!(
            "nodes {} and {} each have a volume of this name; choose one with --from",
            first.description.hostname, second.description.hostname
        )),
    }
}

/// Returns whether a drain must take the volume along. A volume of which each node has its own copy
/// stays, unless a slot has left files in it.
fn ties_a_service(state: &State, users: &[VolumeUser<'_>], source: &Node, volume: &String) -> bool {
    let is_only_copy =
        || !state.nodes().any(|node| node.id != source.id && kind(node, volume) == Some(DataKind::Local));
    let is_tied = |user: &VolumeUser<'_>| {
        is_tied_to_data(user.service, user.service.current()) || (!user.service.spec.mode.is_global() && is_only_copy())
    };
    users.iter().any(|user| user.volumes.contains(volume) && is_tied(user) && !is_cache_of(state, user, volume))
        || state.claims_needed_on(source.id).iter().any(|claim| claim.source == *volume)
}

/// Returns whether a volume is only a cache for one of its users.
fn is_cache_of(state: &State, user: &VolumeUser<'_>, volume: &str) -> bool {
    let view = DataView::of(state, user.service, user.service.current());
    let mut mounts = user.service.spec.task.data_targets();
    mounts.any(|(mount, target)| view.is_cache_mount(&mount, target) && view.source_in(&mount, user.slot) == volume)
}

/// Volumes of one node that must move together, and their users.
#[derive(Debug)]
pub(super) struct VolumeGroup<'a> {
    state: &'a State,
    source: &'a Node,
    pub(super) volumes: BTreeSet<String>,
    pub(super) users: Vec<&'a VolumeUser<'a>>,
}

impl<'a> VolumeGroup<'a> {
    /// Adds the other local volumes of each user to `volumes`, until no more users are found.
    pub(super) fn of(
        state: &'a State,
        all: &'a [VolumeUser<'a>],
        source: &'a Node,
        mut volumes: BTreeSet<String>,
    ) -> Self {
        loop {
            let users: Vec<_> = all.iter().filter(|user| !user.volumes.is_disjoint(&volumes)).collect();
            let count = volumes.len();
            let mounted = users.iter().flat_map(|user| {
                user.data_mounts(source).map(|mount| mount.source).filter(|name| !is_cache_of(state, user, name))
            });
            volumes.extend(mounted.filter(|name| kind(source, name) == Some(DataKind::Local)));
            if volumes.len() == count {
                return Self { state, source, volumes, users };
            }
        }
    }

    /// Returns the requested target if it is suitable, or else the suitable node with room and the least work.
    fn choose_target(
        &self,
        wanted: Option<&Node>,
        able: &AbleNodes,
        planned: &[VolumeMove],
        sizes: &MoveSizes,
    ) -> Result<NodeId, String> {
        self.check_source()?;
        self.check_node(self.source, able)?;
        let check = |node: &Node| {
            self.check_target(node)?;
            self.check_node(node, able)?;
            self.check_room(node, planned).map(|()| node.id)
        };
        if let Some(wanted) = wanted {
            return check(wanted);
        }
        let mut others: Vec<_> = self.state.nodes().filter(|node| node.id != self.source.id).collect();
        let arrivals = |id| planned.iter().chain(self.state.volume_moves()).filter(|it| it.target == id).count();
        let shortage = |id| sizes.free.shortage(id, sizes.of(&self.volumes));
        // On their holder, the volumes would have no snapshot elsewhere until the next one.
        let ids = self.volumes.iter().filter_map(|name| mark_on(self.source, name)?.id);
        let records = Vec::from_iter(ids.filter_map(|id| self.state.backup_of_data(id)));
        let holds = |id| records.iter().any(|record| is_holder(record, id));
        // That node needs only the last changes.
        let has_standby = |id: NodeId| {
            records.iter().filter_map(|it| it.current_standby()).any(|it| it.is_filled && it.node == id.to_bytes())
        };
        others.sort_by_cached_key(|node| {
            (
                !node.accepts_tasks(),
                !has_standby(node.id),
                shortage(node.id),
                holds(node.id),
                arrivals(node.id),
                self.state.usage(node.id).active,
            )
        });
        let nearest = check(others.first().ok_or("the swarm has no other node")?);
        nearest.or_else(|reason| {
            others
                .iter()
                .find_map(|node| check(node).ok())
                .ok_or_else(|| format!("no other node can take it; {reason}"))
        })
    }

    /// Checks the conditions on the source that must hold until the commit.
    pub(super) fn check_source(&self) -> Result<(), String> {
        let host = &self.source.description.hostname;
        for name in &self.volumes {
            let replaces = |job: &pb::BackupJob| {
                let is_here = |it: &pb::BackupJobVolume| {
                    job.node_id() == self.source.id || it.former_nodes.contains(&self.source.id.to_bytes())
                };
                Handover::Restore(job).is_committed() && job.volumes.iter().any(|it| it.source == *name && is_here(it))
            };
            if self.state.holding_restores().any(replaces) {
                return Err(format!("a restore is replacing volume {name}; wait for its end"));
            }
            match kind(self.source, name) {
                Some(DataKind::Local) => {}
                Some(DataKind::Shared) => {
                    return Err("its data is not on a disk of the node, so it needs no move".into());
                }
                Some(DataKind::Old) => return Err(format!("node {host} has only an old copy of it")),
                _ => return Err(format!("node {host} has no volume {name}")),
            }
        }
        for user in &self.users {
            let service = &user.service.spec.name;
            if matches!(user.slot, Slot::Node(_)) {
                return Err(format!("the global service {service} uses it, and its task cannot leave node {host}"));
            }
            let unmounted = DataView::of(self.state, user.service, user.service.current()).image_volumes();
            if let Some((_, path)) = unmounted.first() {
                return Err(format!(
                    "service {service} also has data in an anonymous volume at {}, which cannot move; put that data into a named volume first",
                    path.escape_debug()
                ));
            }
            let is_local_path =
                |path: &str| is_path(path) && self.source.description.data.kind(path) != Some(DataKind::Shared);
            if let Some(mount) = user.data_mounts(self.source).find(|it| it.is_written && is_local_path(&it.source)) {
                let path = mount.source.escape_debug();
                return Err(format!(
                    "service {service} also writes to the path {path} of node {host}, which cannot move; put that data into a volume first"
                ));
            }
        }
        Ok(())
    }

    /// Checks the conditions on the target that must hold until the commit.
    pub(super) fn check_target(&self, target: &Node) -> Result<(), String> {
        let host = &target.description.hostname;
        if target.id == self.source.id {
            return Err(format!("it is already on node {host}"));
        }
        if let Some(name) = self.volumes.iter().find(|name| kind(target, name).is_some_and(|it| it != DataKind::Old)) {
            return Err(format!(
                "node {host} has a different volume {name}; compare the copies with `skep volume ls --cluster` and remove the one that you do not need, or choose another node"
            ));
        }
        if target.spec.availability != Availability::Active {
            return Err(format!("node {host} accepts no tasks; run `skep node update --availability active {host}`"));
        }
        if !target.description.trouble.is_empty() {
            return Err(format!("node {host} accepts no tasks: {}", target.description.trouble));
        }
        for user in &self.users {
            let service = &user.service.spec.name;
            if !user.service.current().task.placement.allows(target) {
                return Err(format!(
                    "the constraints or platforms of service {service} exclude node {host}; change them first"
                ));
            }
            if let Some(name) = user.volumes.difference(&user.volumes_on(target)).find(|it| self.volumes.contains(*it))
            {
                return Err(format!(
                    "service {service} would not mount {name} on node {host}, because that name depends on the node"
                ));
            }
            let is_missing = |node: &Node, source: &str| node.description.data.kind(source) == Some(DataKind::Missing);
            let mut staying =
                user.data_mounts(target).map(|mount| mount.source).filter(|it| !self.volumes.contains(it));
            if let Some(source) = staying.find(|it| is_missing(target, it) && !is_missing(self.source, it)) {
                return Err(format!(
                    "service {service} also mounts the {}; create it on node {host} first",
                    source_text(&source)
                ));
            }
        }
        Ok(())
    }

    /// Checks that a node can begin a move of these volumes now.
    fn check_node(&self, node: &Node, able: &AbleNodes) -> Result<(), String> {
        let host = &node.description.hostname;
        let overlaps =
            |it: &VolumeMove| it.occupies(node.id) && it.volumes.iter().any(|name| self.volumes.contains(name));
        if node.status.state != NodeState::Ready {
            Err(format!("node {host} is not ready; try again when it is back"))
        } else if self.state.volume_moves().any(overlaps) {
            Err(format!("another move of it has not ended on node {host}; wait, or use --cancel"))
        } else if !able.contains(&node.id) {
            Err(format!("node {host} has only just connected; try again"))
        } else {
            Ok(())
        }
    }

    /// Checks that the running users fit on the target, beside the users of the `planned` moves.
    pub(super) fn check_room(&self, target: &Node, planned: &[VolumeMove]) -> Result<(), String> {
        let earlier = planned.iter().filter(|it| it.target == target.id).flat_map(|it| &it.volumes);
        let arriving: BTreeSet<&String> = earlier.chain(&self.volumes).collect();
        let follows = |task: &&Task| {
            let user = self.state.volume_user(task, self.source);
            task.is_live() && user.is_some_and(|user| user.volumes.iter().any(|name| arriving.contains(name)))
        };
        let tasks: Vec<&Task> = self.state.tasks_on(self.source.id).filter(follows).collect();
        check_room(self.state, target, &tasks, &self.users.iter().map(|user| user.service.id).collect())
    }
}
