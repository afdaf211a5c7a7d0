//! Penalizes nodes on which a service's tasks have failed recently. A node on which tasks fail
//! immediately always has the fewest tasks. Without a penalty, the scheduler would therefore choose
//! that node for every replacement.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::{Moment, NodeId, ServiceId, Task};

use super::node_set::NodeSet;
use skep_manager_state::store::State;

/// Time after which the weight of a failure is halved. One minute is longer than most restart
/// delays, so the replacement of a failed task goes to another node. One minute is also short
/// enough that a repaired node soon gets tasks again.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// Weight of a new failure. The weight decreases to zero within four minutes.
const WEIGHT: u32 = 8;

/// Weight of a node that the others cannot reach. Its tasks would start, but serve nothing.
const UNREACHABLE_WEIGHT: u32 = 1 << 15;

/// Returns the penalties that put the unreachable nodes behind all others.
pub(super) fn of_unreachable(unreachable: &BTreeSet<NodeId>, nodes: &NodeSet<'_>) -> BTreeMap<usize, u32> {
    unreachable.iter().filter_map(|id| Some((nodes.find(*id)?, UNREACHABLE_WEIGHT))).collect()
}

/// Adds a penalty for each node on which an earlier task of the same slot has failed. The scheduler
/// calls this function when it places a replacement task. The penalties survive a leader change,
/// because the earlier tasks are in the replicated state.
pub(super) fn add_penalties(
    state: &State,
    task: &Task,
    now: Moment,
    nodes: &NodeSet<'_>,
    penalties: &mut BTreeMap<usize, u32>,
) {
    for earlier in
        state.slot(task.service, task.slot).filter(|earlier| is_failure_of(earlier, task.service, task.spec_version))
    {
        let weight = weight(now.since(earlier.status.applied_at));
        let node = earlier.node.and_then(|node| nodes.find(node));
        if let Some(node) = node.filter(|_| weight > 0) {
            *penalties.entry(node).or_default() += weight;
        }
    }
}

fn is_failure_of(task: &Task, service: ServiceId, spec_version: u64) -> bool {
    task.service == service && task.spec_version == spec_version && task.status.state.is_failure()
}

/// Returns the weight of a failure that happened `age` ago.
fn weight(age: Duration) -> u32 {
    let halvings = u32::try_from(age.as_secs() / HALF_LIFE.as_secs()).unwrap_or(u32::MAX);
    WEIGHT.checked_shr(halvings).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{Seed, Slot};

    use super::*;
    use crate::fixture::{World, node_id, replicated};
    use crate::scheduler::plan::plan_with;

    #[test]
    fn unreachable_node_gets_tasks_only_if_no_other_one_can() {
        for (nodes, expected) in [(2, node_id(2)), (1, node_id(1))] {
            let mut world = World::new(nodes);
            let service = world.create(replicated(4));
            (1..=4).for_each(|slot| _ = world.task(service, Slot::Replica(slot)));
            let avoided = (&BTreeSet::new(), &[node_id(1)].into());
            let placed = plan_with(
                &world.state,
                Moment(0),
                Seed::new(1),
                false,
                crate::scheduler::plan::PassFacts {
                    rules: &crate::platform::NoPlatform,
                    unsettled: avoided.0,
                    unreachable: avoided.1,
                    fetches: None,
                },
            )
            .placed;
            assert_eq!(Vec::from_iter(placed.iter().map(|it| it.node)), [expected; 4]);
        }
    }

    #[test]
    fn failure_penalty_halves_every_minute() {
        let table = [(0, 8), (59, 8), (60, 4), (120, 2), (180, 1), (240, 0), (86_400_000, 0)];
        for (seconds, expected) in table {
            assert_eq!(weight(Duration::from_secs(seconds)), expected, "{seconds} s");
        }
    }
}
