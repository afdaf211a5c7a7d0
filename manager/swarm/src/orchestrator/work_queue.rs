//! The queue of services that must be planned now or later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::{ClusterSpec, FeatureLevel, Moment, ServiceId};

use crate::fit::NodeFit;
use crate::fit::ResolvedAffinity;
use skep_manager_state::store::{ChangedObjects, State};

/// Interval between full scans, which plan all services even if nothing has changed. A full scan
/// takes milliseconds. It is a safety net in case a bug loses a change notification.
pub const FULL_SCAN_EVERY: Duration = Duration::from_secs(30);

/// Factor for the length of a cooldown: `cooldown = planning time * COOLDOWN_FACTOR`.
///
/// A *cooldown* is a pause before the orchestrator plans the same service again. The cooldown
/// starts after a plan that changed nothing. Without cooldowns, a service with a million tasks
/// could keep the loop busy or constantly block readers of the state. For a service with a thousand
/// tasks, the cooldown is only a few milliseconds.
pub const COOLDOWN_FACTOR: u32 = 8;

/// Maximum cooldown of a service, even if there are many large services. When a task ends, the
/// cooldown can delay the orchestrator's reaction by this time.
pub const COOLDOWN_MAX: Duration = Duration::from_secs(2);

/// Minimum planning time that causes a cooldown. For a faster plan, the cooldown would be below the
/// timer resolution.
pub const COOLDOWN_FROM: Duration = Duration::from_micros(125);

/// The queue of services that must be planned. It also stores when the nodes must be checked.
#[derive(Debug, Default)]
pub(super) struct WorkQueue {
    now: BTreeSet<ServiceId>,
    later: BTreeMap<ServiceId, Moment>,
    /// The same entries as `later`, ordered by time.
    later_by_time: BTreeSet<(Moment, ServiceId)>,
    cooling_down: BTreeMap<ServiceId, Moment>,
    /// End of the last queued cooldown. The cooldowns of all services are queued one after another.
    cooldowns_end: Moment,
    nodes_at: Option<Moment>,
    scan_at: Moment,
    /// The cluster settings that affect planning, as they were at the last full scan.
    settings: Option<(ClusterSpec, FeatureLevel)>,
}

impl WorkQueue {
    /// Adds the services that are affected by these changes. A new or changed node affects all
    /// global services, because they may need a task on this node. So does a change of a service to
    /// which they have an affinity.
    pub(super) fn add_changes(&mut self, state: &State, touched: &ChangedObjects, now: Moment) {
        // Most changes to the cluster object, such as using a join token, affect no service.
        if touched.all || (touched.cluster && self.settings != settings(state)) {
            return self.add_everything(state, now);
        }
        for &service in &touched.services {
            self.add_service(service, now);
        }
        if !touched.nodes.is_empty() {
            self.nodes_at = Some(now);
        }
        let has_removal = || touched.services.iter().any(|id| state.service(*id).is_none_or(|it| it.removing));
        for service in state.global_services().filter_map(|id| state.service(id)) {
            let is_touched = |rule: &ResolvedAffinity<'_>| {
                !rule.is_soft && rule.service.map_or_else(has_removal, |other| touched.services.contains(&other))
            };
            if !touched.nodes.is_empty()
                || state.neighbors(service, &service.spec.task.placement).iter().any(is_touched)
            {
                self.add_service(service.id, now);
            }
        }
    }

    /// Adds the services that are due now, or all services if the full scan is due.
    pub(super) fn add_due(&mut self, state: &State, now: Moment) {
        if self.scan_at <= now {
            self.add_everything(state, now);
        }
        while let Some(&(_, service)) = self.later_by_time.first().filter(|(at, _)| *at <= now) {
            self.later_by_time.pop_first();
            self.later.remove(&service);
            self.now.insert(service);
        }
        self.cooling_down.retain(|_, until| *until > now);
    }

    /// Adds the services that wait for a later time, such as the end of a restart delay.
    pub(super) fn add_waiting(&mut self, now: Moment) {
        for service in self.later.keys().copied().collect::<Vec<_>>() {
            self.add_service(service, now);
        }
    }

    fn add_everything(&mut self, state: &State, now: Moment) {
        self.now.extend(state.services().map(|service| service.id));
        self.nodes_at = Some(now);
        self.scan_at = now + FULL_SCAN_EVERY;
        self.settings = settings(state);
    }

    fn add_service(&mut self, service: ServiceId, now: Moment) {
        match self.cooling_down.get(&service) {
            Some(&until) if until > now => self.schedule(service, until),
            _ => {
                self.now.insert(service);
            }
        }
    }

    /// Removes and returns the next service to plan now.
    pub(super) fn pop(&mut self) -> Option<ServiceId> {
        self.now.pop_first()
    }

    /// Returns whether a check of the nodes is due now, and removes this check from the queue.
    pub(super) fn pop_nodes(&mut self, now: Moment) -> bool {
        self.nodes_at.take_if(|at| *at <= now).is_some()
    }

    /// Schedules the service to be planned no later than `at`.
    pub(super) fn schedule(&mut self, service: ServiceId, at: Moment) {
        let due = self.later.entry(service).or_insert(at);
        self.later_by_time.remove(&(*due, service));
        *due = at.min(*due);
        self.later_by_time.insert((*due, service));
    }

    /// Schedules a check of the nodes no later than `at`.
    pub(super) fn schedule_nodes(&mut self, at: Moment) {
        self.nodes_at = Some(self.nodes_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Starts a service's cooldown (a pause before its next plan) if planning took long. The
    /// cooldowns of all services are queued: each one is added to the end of the previous one. So a
    /// hundred large services that change at the same time cause no more load than one large
    /// service.
    pub(super) fn start_cooldown(&mut self, service: ServiceId, took: Duration, now: Moment) {
        if took >= COOLDOWN_FROM {
            self.cooldowns_end = (self.cooldowns_end.max(now) + took * COOLDOWN_FACTOR).min(now + COOLDOWN_MAX);
            self.cooling_down.insert(service, self.cooldowns_end);
        }
    }

    /// Returns the time of the next planned work: a plan for a service, a check of the nodes, or a
    /// full scan.
    pub(super) fn due(&self, now: Moment) -> Moment {
        if !self.now.is_empty() {
            return now;
        }
        let later = self.later_by_time.first().map(|(at, _)| *at).into_iter().chain(self.nodes_at).min();
        later.map_or(self.scan_at, |at| at.min(self.scan_at))
    }
}

fn settings(state: &State) -> Option<(ClusterSpec, FeatureLevel)> {
    state.cluster().map(|cluster| (cluster.spec, cluster.feature_level))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLANNING_TIME: Duration = Duration::from_millis(2);

    /// Counts how often each service is planned in ten seconds while all services change
    /// constantly.
    fn plans_per_service(services: u32) -> u32 {
        let touched = ChangedObjects {
            services: (0..services).map(|id| ServiceId::new(id.into())).collect(),
            ..ChangedObjects::default()
        };
        let (mut queue, state, mut now, mut plans) = (WorkQueue::default(), State::default(), Moment(1_000_000), 0);
        let end = now + Duration::from_secs(10);
        while now < end {
            queue.add_changes(&state, &touched, now);
            queue.add_due(&state, now);
            while let Some(service) = queue.pop() {
                queue.start_cooldown(service, PLANNING_TIME, now);
                now = now + PLANNING_TIME;
                plans += 1;
            }
            now = now + Duration::from_millis(1);
        }
        plans / services
    }

    #[test]
    fn cooldown_limits_how_often_a_large_service_is_planned() {
        let one = plans_per_service(1);
        assert!((500..650).contains(&one), "{one}");
        assert!((4..9).contains(&plans_per_service(100)), "{}", plans_per_service(100));
    }

    #[test]
    fn work_queue_keeps_only_the_earliest_due_time_of_a_service() {
        let (mut queue, state, service) = (WorkQueue::default(), State::default(), ServiceId::new(1));
        queue.add_due(&state, Moment(0));
        assert!(queue.pop_nodes(Moment(0)));
        [20, 10, 30].into_iter().for_each(|at| queue.schedule(service, Moment(at)));
        assert_eq!(queue.due(Moment(0)), Moment(10));
        queue.add_due(&state, Moment(10));
        assert_eq!((queue.pop(), queue.due(Moment(10))), (Some(service), Moment(0) + FULL_SCAN_EVERY));
    }

    #[test]
    fn cooldown_is_short_again_after_a_busy_time() {
        let mut queue = WorkQueue::default();
        (0..100).for_each(|id| queue.start_cooldown(ServiceId::new(id), Duration::from_millis(200), Moment(0)));
        let later = Moment(0) + COOLDOWN_MAX;
        queue.start_cooldown(ServiceId::new(0), Duration::from_micros(500), later);
        assert_eq!(queue.cooling_down[&ServiceId::new(0)], later + Duration::from_millis(4));
    }

    #[test]
    fn cooldown_never_exceeds_its_maximum() {
        let (mut queue, now) = (WorkQueue::default(), Moment(1_000_000));
        (0..100).for_each(|id| queue.start_cooldown(ServiceId::new(id), Duration::from_millis(200), now));
        assert!(queue.cooling_down.values().all(|until| *until <= now + COOLDOWN_MAX));
    }
}
