//! Says which stacks may sleep, and which services are asleep. `stack/sleep` decides when.

use std::time::Duration;

use easy_ext::ext;
use skep_manager_swarm::fit::NodeFit;
use skep_proto::model::network::overlays;
use skep_proto::model::settings::TimeSetting;
use skep_proto::model::stack::{SLEEP_LABEL, stack_of};
use skep_proto::model::{DesiredState, MountKind, ObjectKind, Service, ServiceSpec, Task, TaskState};

use skep_manager_state::store::{NetworkMember, State};

/// Returns the time in the label of a service, unless it means "never".
fn own_time(spec: &ServiceSpec) -> Option<Duration> {
    spec.settings().sleep().time()
}

/// Returns the time without requests after which a stack with these specs sleeps. Each service with a
/// route must allow it.
pub(crate) fn sleep_time<'a>(specs: impl Iterator<Item = &'a ServiceSpec>) -> Option<Duration> {
    let times: Option<Vec<Duration>> = specs.filter(|spec| !spec.routes.is_empty()).map(own_time).collect();
    times?.into_iter().max()
}

/// The reason why a service prevents the sleep of its stack.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SleepObstacle {
    #[error("service {0} publishes a port, and only requests to a route can wake a stack; remove the port")]
    Port(String),
    #[error("job {0} has a schedule, and would run without the other services; remove the schedule")]
    Schedule(String),
    #[error("service {0} could lose the files in its anonymous volume at {1:?}; name the volume, or use a tmpfs")]
    AnonymousVolume(String, String),
    #[error("a service outside the stack uses the network {0}, and its calls cannot wake a stack; separate them")]
    SharedNetwork(String),
}

/// The rules for the sleep of stacks.
#[ext(SleepRules)]
pub impl State {
    /// Returns whether some services of a stack are asleep, or wait for their turn to wake.
    fn needs_waking(&self, name: &str) -> bool {
        self.stack(name)
            .is_some_and(|(_, it)| !it.rollout.asleep.is_empty() || (!it.rollout.waiting.is_empty() && !it.is_open()))
    }

    /// Returns whether a stack runs again, or cannot.
    fn has_woken(&self, name: &str) -> bool {
        let services = || self.services_of_stack(name).filter(|it| !it.removing && !it.spec.mode.is_job());
        let is_starting = |service: &Service| {
            let tasks = || self.tasks_of(service.id);
            let is_stopped = |it: &Task| it.desired == DesiredState::Shutdown && !it.status.state.has_ended_by_itself();
            match tasks().filter(|task| task.is_live()).map(|task| task.status.state).min() {
                Some(state) => state < TaskState::Running,
                None => tasks().max_by_key(|task| task.meta.created_at).is_some_and(is_stopped),
            }
        };
        services().any(|it| !self.is_asleep(it) && self.fails_to_wake(it))
            || !(self.needs_waking(name) || services().any(|it| is_starting(it)))
    }

    /// Returns whether a service will not run soon: a task has failed, or it has no node.
    fn fails_to_wake(&self, service: &Service) -> bool {
        self.is_stranded(service) || self.tasks_of(service.id).any(|it| it.is_live() && it.failures.in_a_row > 0)
    }

    /// Returns why a stack must not sleep if it has a service with this spec.
    fn sleep_obstacle(&self, stack: &str, spec: &ServiceSpec) -> Option<SleepObstacle> {
        let name = || spec.name.to_string();
        if !spec.ports.is_empty() {
            return Some(SleepObstacle::Port(name()));
        }
        if spec.job.schedule.is_some() && self.preview(stack).is_none() {
            return Some(SleepObstacle::Schedule(name()));
        }
        let mut mounts = spec.task.container.mounts.iter().filter(|it| !it.read_only && !spec.mode.is_job());
        if let Some(mount) = mounts.find(|it| matches!(it.kind, MountKind::Volume(_)) && it.source.is_empty()) {
            return Some(SleepObstacle::AnonymousVolume(name(), mount.target.clone()));
        }
        let is_foreign = |member: NetworkMember| {
            let NetworkMember::Service(id) = member else { return false };
            let other = self.service(id).filter(|other| !other.removing);
            other.is_some_and(|other| stack_of(&other.spec.labels).is_none_or(|it| !it.eq_ignore_ascii_case(stack)))
        };
        let shared = overlays(&spec.task.networks).find(|id| self.networks().members(*id).any(is_foreign))?;
        Some(SleepObstacle::SharedNetwork(self.object(ObjectKind::Network, shared)?.spec.name.clone()))
    }

    /// Returns why the label for sleep has no effect on a service that has it.
    fn sleep_warning(&self, spec: &ServiceSpec) -> Option<String> {
        let stack = stack_of(&spec.labels).filter(|_| !spec.routes.is_empty());
        let why = match (spec.settings().sleep(), stack) {
            (TimeSetting::Absent | TimeSetting::Never, _) => return None,
            (TimeSetting::Invalid(text), _) => format!("{text:?} is no time of at least a second, such as 15m"),
            (_, None) => "it belongs on a service that has a route and a stack".to_owned(),
            (_, Some(stack)) => {
                let specs = || self.services_of_stack(stack).filter(|it| !it.removing).map(|it| &it.spec);
                match specs().find(|it| !it.routes.is_empty() && own_time(it).is_none()) {
                    Some(other) => format!("service {} has a route too, but not this label", other.name),
                    None => specs().find_map(|it| self.sleep_obstacle(stack, it))?.to_string(),
                }
            }
        };
        Some(format!("the label {SLEEP_LABEL} of service {} has no effect: {why}", spec.name))
    }
}
