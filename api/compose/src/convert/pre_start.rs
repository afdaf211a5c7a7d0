//! Converts `pre_start`: programs that must succeed before a service starts.
//!
//! A step with `per_replica: true` runs inside each task. Any other step must run once for the
//! whole service. It becomes a separate job in the stack, and the service depends on that job. The
//! exception is a single task whose step cannot work outside of it.

use skep_proto::model::cache::CACHE_LABEL;
use skep_proto::model::stack::{IMAGE_LABEL, NAMESPACE_LABEL, PRE_START_LABEL};
use skep_proto::model::{ContainerSpec, PreStartStep, RestartPolicy, ServiceName, UpdateConfig};
use skep_proto::pb;
use skep_proto::pb::service_spec::Mode;

use super::container::{escape_braces, hook};
use super::paths::mounts;
use super::stack::{Converter, memory_of};
use crate::field::Field;
use crate::remark::Result;

impl Converter<'_> {
    /// Adds the per-task steps to a service. Returns a job for each step that runs once per
    /// service.
    pub(super) fn pre_start(
        &mut self,
        field: Field<'_>,
        service: &mut pb::StackService,
    ) -> Result<Vec<pb::StackService>> {
        let Some(spec) = &mut service.spec else { return Ok(Vec::new()) };
        let (mut jobs, mut in_task) = (Vec::new(), Vec::new());
        for item in field.items()? {
            let (step, is_per_replica) = step(item)?;
            let has_mount = |kind: pb::MountKind| mounts(spec).any(|mount| mount.kind() == kind);
            if is_per_replica && has_mount(pb::MountKind::Tmpfs) {
                self.remarks
                    .notice(item.place, "this step has its own tmpfs; use a volume for files that the service needs");
            }
            let tie = tie_to_task(spec, !in_task.is_empty()).filter(|_| !is_per_replica);
            if let Some(reason) = tie {
                let effect = "this step runs in each new task, also in a rollback";
                let cure = "write \"per_replica: true\" to confirm that, or make a migration a service of its own";
                self.remarks.notice(item.place, format!("{effect}, because {reason}; {cure}"));
            }
            if is_per_replica || tie.is_some() || runs_on_demand(spec) {
                in_task.push(step);
                continue;
            }
            if !in_task.is_empty() {
                return Err(
                    item.error("has a step for the whole service after a step with \"per_replica\"; move it up")
                );
            }
            if !has_one_replica(spec) && (has_mount(pb::MountKind::Volume) || has_mount(pb::MountKind::Bind)) {
                let message = "this step runs once, so it reaches the volumes of only one node; with \"per_replica: true\", \
                               it runs for each task";
                self.remarks.notice(item.place, message);
            }
            let job = self.job(spec, (&PreStartStep::from(step), jobs.len() + 1), item)?;
            let inherited: usize = service.dependencies.iter().map(memory_of).sum();
            self.budget.spend(memory_of(&job) + inherited, item.place)?;
            let condition = pb::DependencyCondition::Completed.into();
            let dependency = pb::Dependency { service: job.name.clone(), condition, optional: false };
            jobs.push(pb::StackService { spec: Some(job), dependencies: service.dependencies.clone() });
            service.dependencies.push(dependency);
        }
        spec.task.get_or_insert_default().container.get_or_insert_default().pre_start = in_task;
        Ok(jobs)
    }

    /// Returns the job that runs a step once.
    fn job(
        &mut self,
        owner: &pb::ServiceSpec,
        (step, number): (&PreStartStep, usize),
        item: Field<'_>,
    ) -> Result<pb::ServiceSpec> {
        let name = format!("{}-pre-start-{number}", owner.name);
        ServiceName::new(&name).map_err(|error| item.place.error(format!("failed to {error}")))?;
        if let Some(other) = self.result.places.insert(name.clone(), item.place.clone()) {
            return Err(item.error(format!("gets the name {name}, like the service in {other}; rename that service")));
        }
        let task = owner.task.clone().unwrap_or_default();
        let container = ContainerSpec::try_from(task.container.unwrap_or_default());
        let mut container = container.map_err(|error| item.place.error(format!("failed to {error}")))?.of_step(step);
        container.labels.insert(NAMESPACE_LABEL.to_owned(), self.project.name.clone());
        let mut labels = container.labels.clone();
        labels.remove(skep_proto::model::route::ROUTES_LABEL);
        labels.insert(IMAGE_LABEL.to_owned(), container.image.clone());
        labels.extend(owner.labels.clone().into_iter().filter(|(key, _)| key.starts_with(CACHE_LABEL)));
        labels.insert(PRE_START_LABEL.to_owned(), owner.name.clone());
        let mut restart = pb::RestartPolicy::from(&RestartPolicy::default());
        restart.set_condition(pb::RestartCondition::OnFailure);
        let pb::Placement { constraints, platforms, preferred, volume_move_after_ms, .. } =
            task.placement.unwrap_or_default();
        let without_aliases = |network: pb::NetworkAttachment| pb::NetworkAttachment { aliases: Vec::new(), ..network };
        let task = pb::TaskSpec {
            container: Some((&container).into()),
            networks: task.networks.into_iter().map(without_aliases).collect(),
            limits: task.limits,
            reservations: Some(pb::Resources::default()),
            restart: Some(restart),
            placement: Some(pb::Placement {
                constraints,
                platforms,
                preferred,
                volume_move_after_ms,
                ..Default::default()
            }),
            ..Default::default()
        };
        Ok(pb::ServiceSpec {
            name,
            labels,
            task: Some(task),
            mode: Some(Mode::ReplicatedJob(pb::ReplicatedJob { max_concurrent: 1, total_completions: 1 })),
            job: Some(pb::JobSettings { backoff_limit: Some(0), ..Default::default() }),
            update: Some((&UpdateConfig::default()).into()),
            ..Default::default()
        })
    }
}

/// Returns a step, and whether it runs for each replica.
fn step(item: Field<'_>) -> Result<(pb::PreStartStep, bool)> {
    let fields = item.fields()?;
    let (image, mut hook) = (fields.get("image").text()?, hook(&fields)?);
    let is_per_replica = fields.get("per_replica").flag()?;
    if let Some(own) =
        ["volumes", "secrets", "configs", "networks"].into_iter().map(|key| fields.get(key)).find(|it| it.is_set())
    {
        return Err(own.error("is not possible in a step, which shares those of its service; move it to the service"));
    }
    fields.finish()?;
    if image.is_empty() && hook.command.is_empty() {
        return Err(item.error("needs \"command\" or \"image\" in each step"));
    }
    hook.env = hook.env.iter().map(|line| escape_braces(line)).collect();
    Ok((pb::PreStartStep { image, hook: Some(hook) }, is_per_replica))
}

fn has_one_replica(spec: &pb::ServiceSpec) -> bool {
    matches!(spec.mode, Some(Mode::Replicated(pb::Replicated { replicas: 1 }))) && spec.autoscale.is_none()
}

/// Returns why a job cannot run a step of a single replica.
fn tie_to_task(spec: &pb::ServiceSpec, follows_task_step: bool) -> Option<&'static str> {
    let is_private =
        |it: &pb::Mount| (it.kind() == pb::MountKind::Volume && it.source.is_empty()) || it.source.contains("{{");
    if !has_one_replica(spec) {
        None
    } else if mounts(spec).any(is_private) {
        Some("a volume of the service has no fixed name")
    } else {
        follows_task_step.then_some("an earlier step does")
    }
}

/// Returns whether the task comes with each run of a job, or only when a user scales the service up.
fn runs_on_demand(spec: &pb::ServiceSpec) -> bool {
    match spec.mode {
        Some(Mode::Replicated(pb::Replicated { replicas })) => replicas == 0 && spec.autoscale.is_none(),
        Some(Mode::ReplicatedJob(job)) => job.total_completions <= 1,
        _ => false,
    }
}
