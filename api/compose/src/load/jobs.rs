//! Rewrites the top-level `jobs` of Compose as services with `x-skep.job`.

use std::collections::BTreeSet;

use crate::field::Field;
use crate::remark::{Place, Result};
use crate::yaml::{Map, Value, YamlNode};

/// Moves each job of a document to its services. `scheduled` has the jobs that an earlier file has given their triggers.
pub(super) fn to_services(document: &mut YamlNode, scheduled: &mut BTreeSet<String>) -> Result<()> {
    let Some(mut jobs) = document.remove("jobs") else { return Ok(()) };
    Field::new("jobs", &jobs).entries()?;
    for (name, mut job) in jobs.map_mut().map(std::mem::take).unwrap_or_default() {
        let place = job.place.clone();
        let settings = match job.remove("triggers") {
            None if scheduled.contains(name.as_str()) => Vec::new(),
            triggers => settings(triggers.as_ref(), &place)?,
        };
        scheduled.insert(name.to_string());
        section(&mut job, "deploy").insert("mode", YamlNode::from_text(&place, "replicated-job"));
        let own = section(section(&mut job, "x-skep"), "job");
        settings.into_iter().for_each(|(key, value)| own.insert(key, YamlNode::from_text(&place, value)));
        let services = section(document, "services");
        if services.get(&name).is_some() {
            return Err(place.error(format!("the job {name} has the name of a service; rename one")));
        }
        services.insert(&name, job);
    }
    Ok(())
}

/// Returns the keys of `x-skep.job` for the triggers of a job.
fn settings(triggers: Option<&YamlNode>, place: &Place) -> Result<Vec<(&'static str, String)>> {
    let needs_one = || {
        place.error("a job needs one entry in \"triggers.schedule\"; to run it only by hand, make it a service with \"scale: 0\", and use `skep service run`")
    };
    let triggers = Field::new("triggers", triggers.ok_or_else(needs_one)?).fields()?;
    triggers.get("manual").flag()?;
    let [schedule] = triggers.get("schedule").items()?[..] else { return Err(needs_one()) };
    triggers.finish()?;
    if schedule.is_text() {
        return Ok(vec![("schedule", schedule.text()?)]);
    }
    let fields = schedule.fields()?;
    let mut settings =
        vec![("schedule", fields.get("cron").required_text()?), ("timezone", fields.get("timezone").text()?)];
    fields.get("concurrency").choice(&[("forbid", ())])?;
    let missed = fields.get("missed_fires").choice(&[("one", "run-once"), ("skip", "skip")])?;
    settings.extend(missed.map(|value| ("missed_runs", value.to_owned())));
    fields.finish()?;
    settings.retain(|(_, value)| !value.is_empty());
    Ok(settings)
}

/// Returns the mapping under a key. Creates it if the key has none.
fn section<'a>(node: &'a mut YamlNode, key: &str) -> &'a mut YamlNode {
    if node.get(key).is_none_or(|it| matches!(it.value, Value::Null)) {
        node.insert(key, YamlNode::new(&node.place, Value::Map(Map::new())));
    }
    if node.get(key).is_some() { node.get_mut(key).expect("the key exists") } else { node }
}
