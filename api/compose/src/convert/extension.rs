//! Converts the key `x-skep`, which holds the Skep-specific settings of a service or a stack. Other
//! Compose tools ignore this key, so they still accept the file.

use skep_proto::model::autoscale::{QUIET_DEFAULT, parse_millis};
use skep_proto::model::moment::millis;
use skep_proto::model::route::ROUTES_LABEL;
use skep_proto::model::stack::{RECOVER_FORM, RECOVER_LABEL, SLEEP_LABEL, parse_recover_after, parse_sleep};
use skep_proto::model::{API_SOCKET_LABEL, Cron};
use skep_proto::pb;

use super::container::unless_default;
use super::deploy::constraints;
use super::stack::Converter;
use crate::field::{Field, Fields};
use crate::remark::Result;
use crate::text;

pub(super) fn apply(
    converter: &Converter<'_>,
    field: Field<'_>,
    (spec, task): (&mut pb::ServiceSpec, &mut pb::TaskSpec),
) -> Result<()> {
    let fields = field.fields()?;
    // The name is already in the spec. Only check its form.
    fields.get("name").text()?;
    // `routes.rs` converts this key.
    fields.get("http");
    spec.min_available = fields.get("min_available").parsed("a number of tasks, or a percentage", |text| {
        Some(match text.strip_suffix('%') {
            Some(percent) => pb::MinAvailable { tasks: 0, percent: percent.parse().ok()? },
            None => pb::MinAvailable { tasks: text.parse().ok()?, percent: 0 },
        })
    })?;
    let stop_after = fields.get("on_disconnect").parsed("keep, or a time as in stop-after=30s", |text| match text {
        "keep" => Some(0),
        _ => text::duration_ms(text.strip_prefix("stop-after=")?).filter(|ms| *ms > 0),
    });
    task.stop_after_ms = stop_after?.unwrap_or(0);
    task.restart.get_or_insert_default().max_delay_ms = fields.get("restart_max_delay").duration_ms()?.unwrap_or(0);
    spec.update.get_or_insert_default().deadline_ms = fields.get("update_deadline").duration_ms()?.unwrap_or(0);
    let path = |text: &str| text.starts_with('/').then(|| text.to_owned());
    if let Some(path) = fields.get("api_socket").parsed("a path such as /var/run/docker.sock", path)? {
        task.container.get_or_insert_default().labels.insert(API_SOCKET_LABEL.to_owned(), path);
    }
    // `backup.rs` converts this key.
    fields.get("backup");
    // `cache.rs` converts this key.
    fields.get("cache");
    spec.autoscale = autoscale(fields.get("autoscale"))?;
    spec.job = job(converter, fields.get("job"))?;
    placement(converter, &fields.get("placement").fields()?, task.placement.get_or_insert_default())?;
    fields.finish()
}

impl Converter<'_> {
    /// Converts the key `x-skep` at the top of a file. Each service with a route gets the time for sleep.
    pub(super) fn add_stack_labels(
        &mut self,
        (root, field): (&Fields<'_>, Field<'_>),
        services: &mut [pb::StackService],
    ) -> Result<()> {
        let fields = field.fields()?;
        add_recover_labels(root, fields.get("recover_after"), services)?;
        let sleep = fields.get("sleep");
        let time = sleep.parsed("a time of at least a second, such as 15m", parse_sleep)?;
        super::confine::add_labels(&fields, services)?;
        fields.finish()?;
        if time.is_none_or(|time| time.is_zero()) {
            return Ok(());
        }
        let specs = services.iter_mut().filter_map(|service| service.spec.as_mut());
        let routed: Vec<_> = specs.filter(|it| !it.routes.is_empty() || it.labels.contains_key(ROUTES_LABEL)).collect();
        if routed.is_empty() {
            self.no_effect(sleep, "only a request to a route can wake a stack, and no service has \"x-skep.http\"");
        }
        for spec in routed {
            spec.labels.insert(SLEEP_LABEL.to_owned(), sleep.text()?);
        }
        Ok(())
    }
}

/// Gives each service the time of `recover_after`. The managers know which of them have data.
fn add_recover_labels(root: &Fields<'_>, field: Field<'_>, services: &mut [pb::StackService]) -> Result<()> {
    if field.parsed(RECOVER_FORM, parse_recover_after)?.is_none() {
        return Ok(());
    }
    for (_, service) in root.get("services").entries()? {
        let service = service.fields()?;
        let rule = service.get("x-skep").fields()?.get("on_disconnect");
        if rule.is_set() && rule.text()? == "keep" && service.get("volumes").is_set() {
            return Err(rule.error("would let two tasks write after a recovery; remove it, or \"recover_after\""));
        }
    }
    for spec in services.iter_mut().filter_map(|service| service.spec.as_mut()) {
        spec.labels.insert(RECOVER_LABEL.to_owned(), field.text()?);
    }
    Ok(())
}

fn autoscale(field: Field<'_>) -> Result<Option<pb::Autoscale>> {
    if !field.is_set() {
        return Ok(None);
    }
    let fields = field.fields()?;
    let percent = |key| fields.get(key).parsed("a percentage such as 70%", |text| text.strip_suffix('%')?.parse().ok());
    let metric = |text: &str| {
        let (place, target) = text.rsplit_once('=')?;
        let (port, path) = place.split_at(place.find('/')?);
        Some(pb::MetricTarget { port: port.parse().ok()?, path: path.to_owned(), target_millis: parse_millis(target)? })
    };
    let settings = pb::Autoscale {
        min_replicas: fields.get("min").number()?.unwrap_or(1),
        max_replicas: fields.get("max").number()?.unwrap_or(0),
        cpu_percent: percent("cpu")?.unwrap_or(0),
        memory_percent: percent("memory")?.unwrap_or(0),
        metric: fields.get("metric").parsed("PORT/PATH=TARGET, as in 8080/queue=30", metric)?,
        quiet_ms: fields.get("quiet_period").duration_ms()?.unwrap_or(millis(QUIET_DEFAULT)),
    };
    fields.finish()?;
    if settings.max_replicas == 0 { Err(field.error("needs \"max\"")) } else { Ok(Some(settings)) }
}

fn job(converter: &Converter<'_>, field: Field<'_>) -> Result<Option<pb::JobSettings>> {
    use pb::ConcurrencyPolicy::{Allow, Forbid, Replace};
    let fields = field.fields()?;
    let policies = [("forbid", Forbid), ("replace", Replace), ("allow", Allow)];
    let settings = pb::JobSettings {
        backoff_limit: fields.get("backoff_limit").number()?,
        time_limit_ms: fields.get("time_limit").duration_ms()?.unwrap_or(0),
        history: fields.get("history").number()?.unwrap_or(0),
        concurrency: fields.get("concurrency_policy").choice(&policies)?.unwrap_or(Forbid).into(),
        schedule: schedule(converter, &fields)?,
        ..Default::default()
    };
    fields.finish()?;
    Ok(unless_default(settings))
}

fn schedule(converter: &Converter<'_>, job: &Fields<'_>) -> Result<Option<pb::Schedule>> {
    let (cron, zone, missed) = (job.get("schedule"), job.get("timezone"), job.get("missed_runs"));
    if !cron.is_set() {
        let other = zone.or(missed);
        return if other.is_set() { Err(other.error("needs \"schedule\"")) } else { Ok(None) };
    }
    cron.model::<Cron>()?;
    let timezone = zone.text()?;
    let rule = zone.is_set().then(|| converter.machine.time_zone_rule(&timezone)).transpose();
    Ok(Some(pb::Schedule {
        cron: cron.text()?,
        timezone_rule: rule.map_err(|error| zone.place.error(format!("failed to {error}")))?.unwrap_or_default(),
        timezone,
        skip_missed: missed.choice(&[("run-once", false), ("skip", true)])?.unwrap_or(false),
    }))
}

fn placement(converter: &Converter<'_>, fields: &Fields<'_>, placement: &mut pb::Placement) -> Result<()> {
    placement.preferred = constraints(fields.get("preferred"))?;
    for (key, anti) in [("affinity", false), ("anti_affinity", true)] {
        for item in fields.get(key).items()? {
            let text = item.required_text()?;
            let (key, soft) = text.strip_suffix(":soft").map_or((text.as_str(), false), |key| (key, true));
            placement.affinities.push(pb::Affinity { service: converter.known_service(key, item)?, anti, soft });
        }
    }
    placement.binpack = fields.get("strategy").choice(&[("spread", false), ("binpack", true)])?.unwrap_or(false);
    placement.priority = fields.get("priority").number()?.unwrap_or(0);
    placement.rebalance_every_ms = fields.get("rebalance_every").duration_ms()?.unwrap_or(0);
    placement.volume_move_after_ms = data_wait_ms(fields)?;
    fields.finish()
}

/// Returns how long a task waits for its data.
fn data_wait_ms(fields: &Fields<'_>) -> Result<Option<u64>> {
    let removed = fields.get("volume_move");
    if removed.is_set() {
        return Err(removed.error("has another name; write \"start_without_data\""));
    }
    let wait = fields.get("start_without_data").parsed("never, or a time as in after=10m", |text| match text {
        "never" => Some(None),
        _ => text::duration_ms(text.strip_prefix("after=")?).map(Some),
    });
    Ok(wait?.flatten())
}
