//! Recognizes the members of a clustered server: replicas with their own volumes, or one service for each member,
//! such as `etcd1` to `etcd3`. Those spread like replicas, because a volume keeps a member on its first node.

use crate::data::DataIdentities;
use easy_ext::ext;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{MinAvailable, Service, ServiceId, Task, TaskState};

use skep_manager_state::store::{DataClaim, State};

/// The numbers of two siblings differ by this much at most, which bounds the search.
const DISTANCE_MAX: u32 = 8;

/// Returns the other single replicas of the same stack whose names differ only in their last number.
pub fn siblings(state: &State, service: &Service) -> Vec<ServiceId> {
    if !service.spec.mode.is_single() {
        return Vec::new();
    }
    let stack = stack_of(&service.spec.labels);
    let others = sibling_names(service.spec.name.as_str()).into_iter().filter_map(|name| state.service_by_name(&name));
    others.filter(|it| it.spec.mode.is_single() && stack_of(&it.spec.labels) == stack).map(|it| it.id).collect()
}

/// The rule for the members of a clustered server.
#[ext(ClusterMembers)]
pub impl State {
    /// Returns whether a claim is of one member of a cluster that goes on without it.
    fn is_member(&self, claim: &DataClaim) -> bool {
        self.claimant(claim).is_some_and(|service| {
            let runs =
                |task: &Task| task.slot != claim.slot && task.is_live() && task.status.state == TaskState::Running;
            service.spec.task.has_slot_data()
                && service.spec.min_available != MinAvailable::default()
                && self.tasks_of(service.id).any(runs)
        })
    }
}

fn sibling_names(name: &str) -> Vec<String> {
    let (numbered, suffix) = name.split_at(name.trim_end_matches(|it: char| !it.is_ascii_digit()).len());
    let (prefix, digits) = numbered.split_at(numbered.trim_end_matches(|it: char| it.is_ascii_digit()).len());
    let Ok(own) = digits.parse::<u32>() else { return Vec::new() };
    let width = if digits.starts_with('0') { digits.len() } else { 0 };
    let numbers = (own.saturating_sub(DISTANCE_MAX)..=own.saturating_add(DISTANCE_MAX)).filter(|number| *number != own);
    numbers.map(|number| format!("{prefix}{number:0width$}{suffix}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_siblings_differ_in_their_last_number() {
        for (name, other, expected) in [
            ("s_etcd1", "s_etcd3", true),
            ("s3_es01", "s3_es02", true),
            ("node-0-data", "node-1-data", true),
            ("kafka10", "kafka9", true),
            ("s_etcd1", "s_etcd1", false),
            ("s_etcd1", "s_patroni2", false),
            ("web", "web1", false),
        ] {
            assert_eq!(sibling_names(name).iter().any(|it| it == other), expected, "{name} {other}");
        }
    }
}
