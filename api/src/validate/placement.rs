//! Checks the placement rules, the generic resources and the job settings of a spec.

use skep_proto::model::{
    ConcurrencyPolicy, Constraint, GenericResource, JobSettings, MinAvailable, Mode, NodeRole, Placement, ServiceName,
    ServiceSpec, Strategy,
};

use super::{Invalid, at_most};
use crate::limits::{CONSTRAINT_VALUES_MAX, NAME_BYTES_MAX, PLACEMENT_MAX, VOLUME_SLOTS_MAX};

/// Checks all settings that decide where and when the tasks of a service run.
pub(super) fn check(spec: &ServiceSpec) -> Result<(), Invalid> {
    rules(&spec.task.placement)?;
    generic_reservations(&spec.task.generic_reservations)?;
    contradiction(spec).map_or(Ok(()), |(setting, rule)| Err(Invalid::Setting { setting, rule }))
}

fn rules(part: &Placement) -> Result<(), Invalid> {
    let count = part.constraints.len() + part.spread.len() + part.preferred.len() + part.affinities.len();
    at_most("constraints and preferences", count, PLACEMENT_MAX)?;
    at_most("platforms", part.platforms.len(), PLACEMENT_MAX)?;
    let longest = part.platforms.iter().map(|it| it.os.len() + it.architecture.len()).max();
    at_most("bytes in the name of a platform", longest.unwrap_or(0), NAME_BYTES_MAX)?;
    part.constraints.iter().chain(&part.preferred).try_for_each(constraint)?;
    for (index, later) in part.constraints.iter().enumerate() {
        if part.constraints[..index].iter().any(|earlier| earlier.excludes(later) || later.excludes(earlier)) {
            let rule = "it contradicts another constraint, and a node must satisfy all of them; to allow several \
                        values, write KEY in (A, B)";
            return Err(Invalid::Constraint { text: later.to_string(), rule });
        }
    }
    can_match(part)?;
    part.spread.iter().try_for_each(|key| spread(key))
}

/// Checks that the constraints, taken together, exclude neither all node roles nor all platforms of
/// the service.
fn can_match(part: &Placement) -> Result<(), Invalid> {
    let mut roles = vec![NodeRole::Worker, NodeRole::Manager];
    let mut platforms: Vec<_> = part.platforms.iter().collect();
    for constraint in &part.constraints {
        roles.retain(|role| constraint.admits_role(*role));
        platforms.retain(|platform| constraint.admits_platform(platform));
        let rule = match () {
            () if roles.is_empty() => "the constraints exclude both workers and managers; allow one of these roles",
            () if platforms.is_empty() && !part.platforms.is_empty() => {
                "the constraints exclude every platform of the service; change the constraint, the platforms or the image"
            }
            () => continue,
        };
        return Err(Invalid::Constraint { text: constraint.to_string(), rule });
    }
    Ok(())
}

fn constraint(part: &Constraint) -> Result<(), Invalid> {
    at_most("values in one constraint", part.values().len(), CONSTRAINT_VALUES_MAX)?;
    part.check().map_err(|rule| Invalid::Constraint { text: part.to_string(), rule })
}

fn spread(key: &str) -> Result<(), Invalid> {
    let label = key.strip_prefix("node.labels.").or_else(|| key.strip_prefix("engine.labels."));
    // A key without a prefix is the name of a label. An unknown key that begins with `node.` or
    // `engine.` is probably a typing error.
    let is_bare = !["node.", "engine."].iter().any(|prefix| key.to_ascii_lowercase().starts_with(prefix));
    if label.or(is_bare.then_some(key)).is_some_and(|name| !name.is_empty()) {
        return Ok(());
    }
    let rule = "tasks are spread over node.labels.<name> or engine.labels.<name>";
    Err(Invalid::Preference { text: format!("spread={key}"), rule })
}

fn generic_reservations(all: &[GenericResource]) -> Result<(), Invalid> {
    at_most("generic resources", all.len(), PLACEMENT_MAX)?;
    for (index, part) in all.iter().enumerate() {
        at_most("bytes in the kind of a generic resource", part.kind.len(), NAME_BYTES_MAX)?;
        let is_word = part.kind.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
        let rule = match () {
            () if part.kind.is_empty() || !is_word => "of a kind that consists of letters, digits and -_./",
            () if part.count == 0 || !part.names.is_empty() => "a number of units from 1; the node chooses the units",
            () if all[..index].iter().any(|other| other.is_kind(&part.kind)) => "the only reservation of its kind",
            () => continue,
        };
        let value = format!("{}={}", part.kind, part.count);
        return Err(Invalid::Number { field: "a generic resource", value, rule });
    }
    Ok(())
}

/// Returns a setting that conflicts with the rest of the spec, and an explanation.
fn contradiction(spec: &ServiceSpec) -> Option<(&'static str, &'static str)> {
    let (placement, job, mode) = (&spec.task.placement, &spec.job, spec.mode);
    let rules = &placement.affinities;
    let names_itself = rules.iter().any(|rule| rule.service.eq_ignore_ascii_case(spec.name.as_str()));
    let is_repeated =
        |index: usize| rules[..index].iter().any(|rule| rule.service.eq_ignore_ascii_case(&rules[index].service));
    let (rebalances, is_binpack) = (placement.rebalance_every.is_some(), placement.strategy == Strategy::Binpack);
    let has_volumes = spec.task.has_slot_volumes();
    let slots = match mode {
        Mode::Replicated { replicas: slots } | Mode::ReplicatedJob { total_completions: slots, .. } => slots,
        Mode::Global | Mode::GlobalJob => 0,
    };
    let table = [
        (
            !mode.is_job() && *job != JobSettings::default(),
            "a schedule or another setting of jobs",
            "the service is not a job; use the mode replicated-job or global-job",
        ),
        (
            job.schedule.is_some() && job.remove_after.is_some(),
            "a time after which the job is removed",
            "a job with a schedule never ends; limit its history instead",
        ),
        (
            job.concurrency == ConcurrencyPolicy::Allow && spec.task.is_single_writer(),
            "the concurrency policy allow",
            "the tasks of a slot must never run at the same time; use forbid or replace",
        ),
        (
            mode.is_job() && (spec.min_available != MinAvailable::default() || spec.update.start_first),
            "a minimum of available tasks or start-first",
            "a job never runs a task beside its replacement",
        ),
        (
            rules.iter().any(|rule| ServiceName::new(rule.service.as_str()).is_err()),
            "the affinity",
            "write the name of a service, as in db or db:soft",
        ),
        (names_itself, "an affinity to the service itself", "limit its replicas per node, or use the strategy binpack"),
        ((0..rules.len()).any(is_repeated), "two affinities to the same service", "keep one of them"),
        (
            mode.is_global()
                && (is_binpack || !placement.preferred.is_empty() || rules.iter().any(|rule| rule.is_soft)),
            "binpack or a soft placement rule",
            "a global service has a task on every suitable node, so there is nothing to choose",
        ),
        (
            rebalances && (!matches!(mode, Mode::Replicated { .. }) || is_binpack || spec.task.is_single_writer()),
            "automatic rebalancing",
            "it needs a replicated service that spreads its tasks and may run a task beside its replacement",
        ),
        (rebalances && has_volumes, "automatic rebalancing", "each task stays on the node that has its volumes"),
        (
            slots > VOLUME_SLOTS_MAX && spec.task.has_slot_data(),
            "a volume for each slot",
            "a service with such volumes can have at most 10,000 slots",
        ),
    ];
    table.into_iter().find(|(applies, ..)| *applies).map(|(_, setting, rule)| (setting, rule))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skep_proto::model::Affinity;

    use super::*;
    use crate::validate::tests::{in_mode, replicated};

    fn refusal(mut spec: ServiceSpec, edit: impl FnOnce(&mut ServiceSpec)) -> String {
        edit(&mut spec);
        check(&spec).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn constraints_that_contradict_each_other_are_refused() {
        let table = [
            (["node.labels.a==x", "node.labels.a==y"], true),
            (["node.labels.a==x", "node.labels.a!=X"], true),
            (["node.labels.a not in (x, y)", "node.labels.a in (y, x)"], true),
            (["node.labels.a not exists", "node.labels.a==x"], true),
            (["node.labels.a not exists", "node.labels.a exists"], true),
            (["node.labels.a not exists", "node.labels.a=="], false),
            (["node.labels.a in (x, y)", "node.labels.a!=x"], false),
            (["node.labels.a==x", "node.labels.b==y"], false),
            (["node.ip==10.0.0.0/8", "node.ip==10.1.0.0/16"], false),
            (["node.platform.arch==amd64", "node.platform.arch==x86_64"], false),
        ];
        for (texts, is_refused) in table {
            let constraints = texts.map(|text| text.parse().unwrap()).to_vec();
            let text = refusal(replicated(1), |spec| spec.task.placement.constraints = constraints);
            assert_eq!(text.contains("contradicts another constraint"), is_refused, "{texts:?}: {text}");
        }
    }

    #[test]
    fn constraints_that_exclude_every_role_or_platform_are_refused() {
        let table: [(&[&str], &[&str], &str); 8] = [
            (&["node.role not in (Manager, worker)"], &[], "both workers and managers"),
            (&["node.role!=manager", "node.role!=worker"], &[], "both workers and managers"),
            (&["node.role!=manager", "node.labels.a!=worker"], &[], ""),
            (&["node.platform.os==windows"], &["linux/amd64"], "every platform"),
            (&["node.platform.arch!=x86_64"], &["linux/amd64"], "every platform"),
            (&["node.platform.arch==aarch64"], &["linux/amd64", "linux/arm64"], ""),
            (&["node.platform.arch==arm64"], &["linux"], ""),
            (&["node.platform.os==windows"], &[], ""),
        ];
        for (constraints, platforms, words) in table {
            let text = refusal(replicated(1), |spec| {
                spec.task.placement.constraints = constraints.iter().map(|text| text.parse().unwrap()).collect();
                spec.task.placement.platforms = platforms.iter().map(|text| text.parse().unwrap()).collect();
            });
            assert!(text.contains(words) && text.is_empty() == words.is_empty(), "{constraints:?}: {text}");
        }
    }

    /// Docker Swarm ignores validation errors for generic resources.
    #[test]
    fn invalid_generic_resource_reservations_are_refused() {
        let gpu = |count| GenericResource::counted("gpu", count);
        let check = |all| refusal(replicated(1), |spec| spec.task.generic_reservations = all);
        assert_eq!(check(vec![gpu(2)]), "");
        assert!(check(vec![gpu(0)]).starts_with("use gpu=0 as a generic resource"));
        assert!(check(vec![gpu(1), GenericResource::counted("GPU", 1)]).ends_with("the only reservation of its kind"));
        assert_ne!(check(vec![GenericResource::counted("a b", 1)]), "");
    }

    #[test]
    fn service_settings_must_fit_the_service_mode() {
        let minute = Some(Duration::from_secs(60));
        assert!(refusal(replicated(1), |spec| spec.job.time_limit = minute).contains("not a job"));
        assert_eq!(refusal(in_mode(Mode::GlobalJob), |spec| spec.job.time_limit = minute), "");
        assert!(refusal(in_mode(Mode::GlobalJob), |spec| spec.update.start_first = true).contains("a job never"));
        assert!(
            refusal(in_mode(Mode::Global), |spec| spec.task.placement.rebalance_every = minute).contains("rebalanc")
        );
        let itself = vec![Affinity { service: "WEB".into(), is_anti: true, is_soft: false }];
        assert!(refusal(replicated(1), |spec| spec.task.placement.affinities = itself).contains("itself"));
    }
}
