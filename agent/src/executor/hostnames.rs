//! The rule: a replica with data keeps the hostname of its first task.
//!
//! Programs such as RabbitMQ name their files after the hostname, and start empty under another one. The default
//! hostname follows from the id of a task, so a replica only needs to remember that id.
//!
//! The node remembers it beside its bindings, and reports it. The managers carry it to other nodes. They cannot be
//! the only place, because they store it only after an upgrade has ended, and a node may reboot before that.

use std::collections::{BTreeMap, BTreeSet};

use skep_engine::volume::DataBindings;
use skep_proto::model::TaskId;
use skep_proto::model::data_mark::replica_key;
use skep_proto::model::settings::ServiceSettings;

use crate::order::TaskOrder;

/// Above this number of replicas, the node forgets those of the services that have no data here.
const REPLICAS_MAX: usize = 4_096;

/// Returns the name under which the node remembers the replica of a task.
pub(super) fn replica_of(order: &TaskOrder) -> String {
    replica_key(&order.template.service_name, order.slot)
}

/// Returns the task whose hostname the replica of a task has had last on this node.
pub(super) fn remembered(order: &TaskOrder, bindings: &DataBindings) -> Option<TaskId> {
    bindings.named_after.get(&replica_of(order))?.parse().ok()
}

/// Returns the task whose default hostname a new task gets. For a replica without data, that is the task itself.
pub(super) fn named_after(order: &TaskOrder, bindings: &DataBindings) -> TaskId {
    let template = &order.template;
    let mut mounts = template.spec.data_targets();
    let is_declared = mounts
        .any(|(mount, target)| mount.is_written && !ServiceSettings::of(&template.service_labels).is_cache(target));
    // Only the managers know whether an anonymous volume is data.
    let is_bound =
        bindings.copies.iter().any(|it| it.is_in_use && it.service.eq_ignore_ascii_case(&template.service_name));
    let own = if is_declared || is_bound { remembered(order, bindings) } else { None };
    order.named_after.or(own).unwrap_or(order.task)
}

/// Records that the replica of a task has the hostname of `first`. A renamed service takes it from its former self.
pub(super) fn remember(bindings: &mut DataBindings, order: &TaskOrder, first: TaskId) {
    if bindings.named_after.len() >= REPLICAS_MAX {
        let bound = of_bound_replicas(bindings);
        bindings.named_after.retain(|replica, _| bound.contains_key(replica));
    }
    let first = first.to_string();
    bindings.named_after.retain(|_, other| *other != first);
    bindings.named_after.insert(replica_of(order), first);
}

/// Returns the replicas of the services that have data on this node, each with the task whose hostname it keeps.
pub(super) fn of_bound_replicas(bindings: &DataBindings) -> BTreeMap<String, TaskId> {
    let services: BTreeSet<&str> = bindings.copies.iter().map(|copy| copy.service.as_str()).collect();
    let is_bound = |replica: &str| replica.rsplit_once('.').is_some_and(|(service, _)| services.contains(service));
    let bound = bindings.named_after.iter().filter(|(replica, _)| is_bound(replica));
    bound.filter_map(|(replica, first)| Some((replica.clone(), first.parse().ok()?))).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_engine::volume::BoundCopy;
    use skep_proto::model::Mount;
    use skep_proto::model::cache::CACHE_LABEL;

    use super::*;
    use crate::executor::container::tests::order;

    const FIRST: TaskId = TaskId::new(1);
    const FROM_MANAGERS: TaskId = TaskId::new(2);

    /// Returns a task of `web.3` and the bindings of its node, which has run that replica before.
    fn successor(facts: &str) -> (TaskOrder, DataBindings) {
        let (mut order, mut bindings) = (order(), DataBindings::default());
        remember(&mut bindings, &order, FIRST);
        let volume = Mount { source: "data".into(), target: "/data".into(), ..Mount::default() };
        let copy = BoundCopy { service: "web".into(), ..BoundCopy::default() };
        let template = Arc::make_mut(&mut order.template);
        for fact in facts.split_whitespace() {
            match fact {
                "volume" => template.spec.container.mounts.push(volume.clone()),
                "read-only" => template.spec.container.mounts.push(Mount { read_only: true, ..volume.clone() }),
                "cache" => drop(template.service_labels.insert(CACHE_LABEL.into(), "true".into())),
                "bound" => bindings.copies.push(BoundCopy { is_in_use: true, ..copy.clone() }),
                "left" => bindings.copies.push(copy.clone()),
                "other-slot" => order.slot = 4,
                "other-service" => template.service_name = "backup".into(),
                "capitals" => template.service_name = "WEB".into(),
                "assigned" => order.named_after = Some(FROM_MANAGERS),
                _ => panic!("unknown fact {fact}"),
            }
        }
        (order, bindings)
    }

    #[test]
    fn only_a_replica_with_data_keeps_its_own_hostname() {
        let new = order().task;
        for (facts, expected) in [
            ("", new),
            ("volume", FIRST),
            ("volume capitals", FIRST),
            ("bound", FIRST),
            ("left", new),
            ("read-only", new),
            ("volume cache", new),
            ("volume bound other-slot", new),
            ("volume bound other-service", new),
            ("volume assigned", FROM_MANAGERS),
            ("other-service assigned", FROM_MANAGERS),
        ] {
            let (order, bindings) = successor(facts);
            assert_eq!(named_after(&order, &bindings), expected, "{facts}");
        }
    }

    #[test]
    fn renamed_service_takes_the_hostname_from_its_former_self() {
        let (renamed, mut bindings) = successor("other-service");
        remember(&mut bindings, &renamed, FIRST);
        assert_eq!([&order(), &renamed].map(|it| remembered(it, &bindings)), [None, Some(FIRST)]);
    }

    #[test]
    fn full_table_keeps_only_the_replicas_with_data() {
        let (mut other, mut bindings) = successor("bound other-service");
        bindings.named_after.extend((0..REPLICAS_MAX).map(|slot| (format!("gone.{slot}"), slot.to_string())));
        other.slot = 1;
        remember(&mut bindings, &other, FROM_MANAGERS);
        assert_eq!(Vec::from_iter(bindings.named_after.keys()), ["backup.1", "web.3"]);
        assert_eq!(of_bound_replicas(&bindings), BTreeMap::from([("web.3".to_owned(), FIRST)]));
    }
}
