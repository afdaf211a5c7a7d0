//! Chooses a node for each task of a group. Each task goes to the node that is currently the best,
//! so the tasks are distributed evenly.
//!
//! The scheduler prefers nodes by these criteria, in order of importance:
//! 1. the lowest penalty for recent failures of this spec version,
//! 2. the fewest violated soft constraints and soft affinities,
//! 3. the fewest tasks of this service and of its siblings (`siblings.rs`), without those that are being replaced,
//! 4. an existing copy of a volume or path that the task mounts, and then its images, if its predecessor has stopped,
//! 5. the smallest reserved share of CPU or memory, if the task reserves one of them,
//! 6. the fewest tasks of all services.
//!
//! Between equal nodes, the choice is random. The strategy `binpack` skips rule 3 and the copies, and
//! reverses rules 5 and 6.
//!
//! The user's spread preferences take precedence over the rules above. Each preference names a
//! label and groups the nodes by that label's value. Several preferences form a tree. At each level
//! of the tree, the next task goes to the branch with the fewest tasks of the service. If several
//! branches are equal, their best nodes decide. Each choice takes logarithmic time in the number of
//! nodes.

use std::cmp::{Ordering, Reverse};
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap};

use skep_proto::model::{Seed, Strategy, label_of};

use super::filter::TaskRequirements;
use super::node_set::NodeSet;

/// A node on which a task may fit. The node with the smallest [`RankedNode::rank`] is the best.
#[derive(Clone, Copy, Debug)]
struct RankedNode {
    penalty: u16,
    misses: u16,
    fill: Fill,
    tie: u32,
    node: u32,
    /// Number of tasks that still fit on the node, or 0 if not computed yet. The number is computed
    /// lazily, when the node is first chosen. This saves the constraint checks for most nodes,
    /// because most nodes are never chosen.
    room: u32,
}

/// How full a node is, packed into one number for fast comparison. From the highest bits to the
/// lowest, it contains the service's task count (24 bits), whether it lacks a copy of the data and the
/// images (2 bits), the reserved share of resources (14 bits), and the total task count (24 bits).
#[derive(Clone, Copy, Debug)]
struct Fill(u64);

impl Fill {
    /// Returns how full the node would be after adding `more` tasks of the group.
    fn of(nodes: &NodeSet<'_>, need: &TaskRequirements<'_>, index: usize, more: u32) -> Self {
        let (node, is_binpack) = (nodes.get(index), need.placement.strategy == Strategy::Binpack);
        let count = |tasks: u32| u64::from(tasks + more).min((1 << 24) - 1);
        // If the task reserves no CPU or memory, do not rank nodes by how much CPU or memory is
        // reserved on them. Placing such a task does not change the reserved share, so the same
        // node would be chosen every time.
        let share = if is_binpack || need.nano_cpus > 0 || need.memory_bytes > 0 {
            let left = |free: u64, each: u64| free.saturating_sub(each.saturating_mul(u64::from(more) + 1));
            let share =
                |has: u64, left: u64| has.saturating_sub(left).saturating_mul(1000).checked_div(has).unwrap_or(0);
            share(node.cpus, left(node.cpus_free, need.nano_cpus))
                .max(share(node.memory, left(node.memory_free, need.memory_bytes)))
        } else {
            0
        };
        let load = (share << 24) | count(node.active);
        let lacks_copy = u64::from(!need.copies.contains(&index));
        let alike = nodes.staying_tasks(index) + nodes.sibling_tasks(index);
        let lacks_images = u64::from(!need.supplied.contains(&index)) << 38;
        let others = if is_binpack { (1 << 38) - 1 - load } else { (count(alike) << 40) | (lacks_copy << 39) | load };
        Self(lacks_images | others)
    }
}

/// The nodes for the tasks of one group.
#[derive(Debug)]
pub(super) struct Spread {
    root: Branch,
}

/// A branch of the tree into which the spread preferences divide the nodes. Each tree level splits
/// the nodes by the value of one label.
#[derive(Debug)]
enum Branch {
    Leaf(BinaryHeap<Reverse<RankedNode>>),
    /// An inner branch of the tree. The vector holds its children. The heap has one entry for each
    /// child on which a task fits.
    Fork(BinaryHeap<Reverse<RankedBranch>>, Vec<Branch>),
}

/// A child of an inner branch. The smallest one gets the next task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RankedBranch {
    /// Number of the service's tasks in the child.
    tasks: u64,
    /// Rank of the node that the child would choose.
    best: u128,
    index: usize,
}

impl Spread {
    /// Sorts the nodes. The keys of `penalties` are indexes into `nodes`.
    pub(super) fn new(
        nodes: &NodeSet<'_>,
        need: &TaskRequirements<'_>,
        penalties: &BTreeMap<usize, u32>,
        mut seed: Seed,
    ) -> Self {
        let salt = seed.draw();
        let penalty = |index| if penalties.is_empty() { 0 } else { penalties.get(&index).copied().unwrap_or(0) };
        let has_soft_rules = need.has_soft_rules();
        let ranked_node = |index| RankedNode {
            penalty: u16::try_from(penalty(index)).unwrap_or(u16::MAX),
            misses: if has_soft_rules { u16::try_from(need.misses(nodes, index)).unwrap_or(u16::MAX) } else { 0 },
            fill: Fill::of(nodes, need, index, 0),
            tie: tie(index, salt),
            node: u32::try_from(index).expect("there are fewer nodes than that"),
            room: 0,
        };
        Self { root: build_tree(nodes, need, &need.placement.spread, (0..nodes.len()).map(ranked_node).collect()) }
    }

    /// Returns the node for the next task, or `None` if the task fits on no node.
    pub(super) fn take(&mut self, nodes: &NodeSet<'_>, need: &TaskRequirements<'_>) -> Option<usize> {
        self.root.take(nodes, need)
    }
}

/// Returns a pseudorandom tie-breaker that differs for each node and each pass.
fn tie(index: usize, salt: u128) -> u32 {
    let mixed = (salt ^ u128::try_from(index).unwrap_or(0)).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    u32::try_from(mixed >> 96).expect("32 bits are left")
}

/// Groups the nodes by the first spread preference, and then recursively by the remaining ones. A
/// branch's task count also includes tasks on nodes that cannot accept more tasks.
fn build_tree(
    nodes: &NodeSet<'_>,
    need: &TaskRequirements<'_>,
    keys: &[String],
    ranked_nodes: Vec<RankedNode>,
) -> Branch {
    let Some((key, deeper)) = keys.split_first() else { return build_leaf(nodes, ranked_nodes) };
    let mut values: BTreeMap<&str, Vec<RankedNode>> = BTreeMap::new();
    for ranked_node in ranked_nodes {
        values.entry(label_of(key, nodes.get(ranked_node.index()).node_for(key))).or_default().push(ranked_node);
    }
    let (mut order, mut branches) = (Vec::new(), Vec::new());
    for ranked_nodes in values.into_values() {
        let tasks = ranked_nodes.iter().map(|ranked_node| u64::from(nodes.staying_tasks(ranked_node.index()))).sum();
        let mut branch = build_tree(nodes, need, deeper, ranked_nodes);
        order.extend(branch.best(nodes, need).map(|best| Reverse(RankedBranch { tasks, best, index: branches.len() })));
        branches.push(branch);
    }
    Branch::Fork(BinaryHeap::from(order), branches)
}

fn build_leaf(nodes: &NodeSet<'_>, ranked_nodes: Vec<RankedNode>) -> Branch {
    let open = ranked_nodes.into_iter().filter(|ranked_node| nodes.get(ranked_node.index()).is_available);
    Branch::Leaf(BinaryHeap::from(open.map(Reverse).collect::<Vec<_>>()))
}

impl Ord for RankedNode {
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank().cmp(&other.rank())
    }
}

impl PartialOrd for RankedNode {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for RankedNode {
    fn eq(&self, other: &Self) -> bool {
        self.rank() == other.rank()
    }
}

impl Eq for RankedNode {}

impl RankedNode {
    /// Packs all criteria into one number, so that a comparison needs no branches.
    fn rank(&self) -> u128 {
        let rules = (u128::from(self.penalty) << 16) | u128::from(self.misses);
        (rules << 96) | (u128::from(self.fill.0) << 32) | u128::from(self.tie)
    }

    fn index(self) -> usize {
        usize::try_from(self.node).expect("a number of 32 bits fits")
    }
}

impl Branch {
    /// Returns the rank of the node for the next task, or `None` if the task fits on no node of this
    /// branch. A leaf drops its best nodes until the task fits on one.
    fn best(&mut self, nodes: &NodeSet<'_>, need: &TaskRequirements<'_>) -> Option<u128> {
        match self {
            Self::Fork(order, _) => order.peek().map(|least| least.0.best),
            Self::Leaf(ranked_nodes) => loop {
                let mut best = ranked_nodes.peek_mut()?;
                if best.0.room == 0 {
                    best.0.room = need.room(nodes, best.0.index()).unwrap_or(0);
                }
                if best.0.room > 0 {
                    return Some(best.0.rank());
                }
                PeekMut::pop(best);
            },
        }
    }

    /// Returns the node for one task.
    fn take(&mut self, nodes: &NodeSet<'_>, need: &TaskRequirements<'_>) -> Option<usize> {
        self.best(nodes, need)?;
        match self {
            Self::Leaf(ranked_nodes) => {
                let mut best = ranked_nodes.peek_mut()?;
                let (index, room) = (best.0.index(), best.0.room - 1);
                if room > 0 {
                    best.0 = RankedNode { fill: Fill::of(nodes, need, index, 1), room, ..best.0 };
                } else {
                    PeekMut::pop(best);
                }
                Some(index)
            }
            Self::Fork(order, branches) => {
                let mut least = order.peek_mut()?;
                let branch = &mut branches[least.0.index];
                let node = branch.take(nodes, need);
                match branch.best(nodes, need) {
                    Some(best) => least.0 = RankedBranch { tasks: least.0.tasks + 1, best, ..least.0 },
                    None => drop(PeekMut::pop(least)),
                }
                node
            }
        }
    }
}
