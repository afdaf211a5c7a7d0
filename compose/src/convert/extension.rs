//! Converts `x-skep`, which holds the settings of a service that only Skep has. Other programs
//! ignore this key, so the file stays valid for them.

use skep_proto::pb;

use super::container::unless_default;
use super::deploy::constraints;
use super::field::{Field, Fields};
use super::stack::Converter;
use super::text;
use crate::remark::Result;

pub(super) fn apply(
    converter: &Converter<'_>,
    field: Field<'_>,
    (spec, task): (&mut pb::ServiceSpec, &mut pb::TaskSpec),
) -> Result<()> {
    let fields = field.fields()?;
    spec.min_available = fields.get("min_available").parsed("a number of tasks, or a percentage", |text| {
        Some(match text.strip_suffix('%') {
            Some(percent) => pb::MinAvailable { tasks: 0, percent: percent.parse().ok()? },
            None => pb::MinAvailable { tasks: text.parse().ok()?, percent: 0 },
        })
    })?;
    task.stop_after_ms = fields.get("stop_after_disconnect").duration_ms()?.unwrap_or(0);
    spec.job = job(converter, fields.get("job"))?;
    placement(converter, &fields.get("placement").fields()?, task.placement.get_or_insert_default())?;
    fields.finish()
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
    cron.model::<skep_proto::model::Cron>()?;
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
    let volume_move = fields.get("volume_move").parsed("never, or a time as in after=10m", |text| match text {
        "never" => Some(None),
        _ => text::duration_ms(text.strip_prefix("after=")?).map(Some),
    });
    placement.volume_move_after_ms = volume_move?.flatten();
    fields.finish()
}
