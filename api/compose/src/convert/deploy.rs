//! Converts the keys for the number of tasks, and for their placement, restarts and updates.

use skep_proto::model::{Constraint, Platform, RestartPolicy, UpdateConfig};
use skep_proto::pb;
use skep_proto::pb::service_spec::Mode;

use super::stack::Converter;
use crate::field::{Field, Fields};
use crate::remark::Result;

impl Converter<'_> {
    pub(super) fn deploy(
        &mut self,
        service: &Fields<'_>,
        deploy: &Fields<'_>,
        (spec, task): (&mut pb::ServiceSpec, &mut pb::TaskSpec),
    ) -> Result<()> {
        let mode = self.mode(deploy.get("mode"), (deploy.get("replicas"), service.get("scale")))?;
        let is_job = matches!(mode, Mode::ReplicatedJob(_) | Mode::GlobalJob(_));
        spec.mode = Some(mode);
        spec.update = Some(update(deploy.get("update_config"))?);
        let rollback = deploy.get("rollback_config");
        spec.rollback = rollback.is_set().then(|| self.rollback(rollback)).transpose()?;
        let open = pb::OpenOrder {
            update: !deploy.get("update_config").fields()?.get("order").is_set(),
            rollback: !rollback.fields()?.get("order").is_set(),
            image: None,
        };
        self.result.open_orders.insert(spec.name.clone(), open);
        let endpoint = [("vip", pb::EndpointMode::Vip), ("dnsrr", pb::EndpointMode::Dnsrr)];
        spec.set_endpoint_mode(deploy.get("endpoint_mode").choice(&endpoint)?.unwrap_or_default());
        let mut restart = restart(self.prefer(deploy.get("restart_policy"), service.get("restart")))?;
        // A job ends when its tasks succeed, so a successful task is never restarted.
        if is_job && restart.condition() == pb::RestartCondition::Any {
            restart.set_condition(pb::RestartCondition::OnFailure);
        }
        task.restart = Some(restart);
        task.placement = Some(placement(deploy.get("placement"), service.get("platform"))?);
        let platform = service.get("platform");
        // Every arm64 node supports v8, and every amd64 node supports v1.
        if let [_, architecture, variant] = platform.text()?.split('/').collect::<Vec<_>>()[..]
            && !matches!((architecture, variant), ("arm64", "v8") | ("amd64", "v1"))
        {
            let message = format!("the variant {variant} has no effect: every {architecture} node can get the tasks");
            self.remarks.notice(platform.place, message);
        }
        Ok(())
    }

    /// Converts `rollback_config`. The failure action `rollback` is treated as `pause`, as in
    /// Docker. This action is not refused, because users often copy the whole section from
    /// `update_config`.
    fn rollback(&mut self, field: Field<'_>) -> Result<pb::UpdateConfig> {
        let mut config = update(field)?;
        if config.failure_action() == pb::FailureAction::Rollback {
            config.set_failure_action(pb::FailureAction::Pause);
            self.remarks.notice(field.place, "a failed rollback pauses, because it cannot be rolled back");
        }
        Ok(config)
    }

    fn mode(&mut self, mode: Field<'_>, (replicas, scale): (Field<'_>, Field<'_>)) -> Result<Mode> {
        let field = self.prefer(replicas, scale);
        let replicas = field.number()?.unwrap_or(1);
        let replicated = Mode::Replicated(pb::Replicated { replicas });
        let job = pb::ReplicatedJob { max_concurrent: replicas, total_completions: replicas };
        let modes = [
            ("replicated", replicated),
            ("global", Mode::Global(pb::Global {})),
            ("replicated-job", Mode::ReplicatedJob(job)),
            ("global-job", Mode::GlobalJob(pb::GlobalJob {})),
        ];
        match mode.choice(&modes)?.unwrap_or(replicated) {
            Mode::Global(_) | Mode::GlobalJob(_) if field.is_set() => {
                Err(field.error("contradicts the global mode, which runs one task on each node; remove one of them"))
            }
            mode => Ok(mode),
        }
    }
}

fn update(field: Field<'_>) -> Result<pb::UpdateConfig> {
    let (fields, defaults) = (field.fields()?, pb::UpdateConfig::from(&UpdateConfig::default()));
    let actions = [
        ("pause", pb::FailureAction::Pause),
        ("continue", pb::FailureAction::Continue),
        ("rollback", pb::FailureAction::Rollback),
    ];
    let ratio = |text: &str| text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    let config = pb::UpdateConfig {
        parallelism: fields.get("parallelism").number()?.unwrap_or(defaults.parallelism),
        delay_ms: fields.get("delay").duration_ms()?.unwrap_or(defaults.delay_ms),
        monitor_ms: fields.get("monitor").duration_ms()?.unwrap_or(defaults.monitor_ms),
        start_first: fields.get("order").choice(&[("stop-first", false), ("start-first", true)])?.unwrap_or(false),
        failure_action: fields.get("failure_action").choice(&actions)?.unwrap_or_default().into(),
        max_failure_ratio: fields.get("max_failure_ratio").parsed("a number from 0 to 1", ratio)?.unwrap_or(0.0),
        ..defaults
    };
    fields.finish()?;
    Ok(config)
}

/// Converts `restart` or `deploy.restart_policy`.
fn restart(field: Field<'_>) -> Result<pb::RestartPolicy> {
    use pb::RestartCondition::{Any, None as Never, OnFailure};
    let mut policy = pb::RestartPolicy::from(&RestartPolicy::default());
    if field.key == "restart" {
        let parse = |text: &str| match text {
            "no" | "false" => Some((Never, 0)),
            "always" | "unless-stopped" => Some((Any, 0)),
            "on-failure" => Some((OnFailure, 0)),
            _ => Some((OnFailure, text.strip_prefix("on-failure:")?.trim().parse().ok()?)),
        };
        if let Some((condition, attempts)) = field.parsed("no, always, unless-stopped or on-failure[:N]", parse)? {
            (policy.condition, policy.max_attempts) = (condition.into(), attempts);
        }
        return Ok(policy);
    }
    let fields = field.fields()?;
    // Like `docker compose`, also accept the values of the `restart` key, such as `always`.
    let conditions = [
        ("any", Any),
        ("on-failure", OnFailure),
        ("none", Never),
        ("always", Any),
        ("unless-stopped", Any),
        ("no", Never),
    ];
    policy.set_condition(fields.get("condition").choice(&conditions)?.unwrap_or(Any));
    policy.delay_ms = fields.get("delay").duration_ms()?.unwrap_or(policy.delay_ms);
    policy.max_attempts = fields.get("max_attempts").number()?.unwrap_or(0);
    policy.window_ms = fields.get("window").duration_ms()?.unwrap_or(0);
    fields.finish()?;
    Ok(policy)
}

fn placement(field: Field<'_>, platform: Field<'_>) -> Result<pb::Placement> {
    let fields = field.fields()?;
    let spread = |item: Field<'_>| {
        let fields = item.fields()?;
        let label = fields.get("spread");
        fields.finish()?;
        label.required_text()
    };
    let platform = platform.is_set().then(|| platform.model::<Platform>()).transpose()?;
    let placement = pb::Placement {
        constraints: constraints(fields.get("constraints"))?,
        spread: fields.get("preferences").items()?.into_iter().map(spread).collect::<Result<_>>()?,
        max_replicas_per_node: fields.get("max_replicas_per_node").number()?.unwrap_or(0),
        platforms: platform
            .map(|Platform { os, architecture }| pb::Platform { os, architecture })
            .into_iter()
            .collect(),
        ..Default::default()
    };
    fields.finish()?;
    Ok(placement)
}

pub(super) fn constraints(field: Field<'_>) -> Result<Vec<pb::Constraint>> {
    let constraint = |item: Field<'_>| {
        let constraint: Constraint = item.model()?;
        constraint.check().map_err(|rule| item.place.error(format!("no node can satisfy {constraint}: {rule}")))?;
        Ok(pb::Constraint::from(&constraint))
    };
    field.items()?.into_iter().map(constraint).collect()
}
