//! Fills the fields that a gRPC client has left out with the defaults of the command line.
//!
//! In proto3, a missing number equals zero. Where zero has a use, it stays and the reply warns, unless
//! the request says what its zeros mean.

use skep_proto::model::autoscale::QUIET_DEFAULT;
use skep_proto::model::{ContainerSpec, RestartPolicy, UpdateConfig};
use skep_proto::pb::service_spec::Mode;
use skep_proto::pb::{self, Zeros};

/// The permissions of a secret or config.
const FILE_MODE: u32 = 0o444;

/// A number of a spec whose default is not zero.
struct Setting<'a> {
    name: String,
    /// The consequence of a zero.
    effect: &'static str,
    zero: ZeroUse,
    /// Stores the default.
    fill: Box<dyn FnOnce() + 'a>,
}

/// Where a client may mean a zero.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ZeroUse {
    Anywhere,
    /// Only in a complete spec.
    Complete,
    /// In a complete spec, and in each update, where it stops a job.
    Update,
    /// Only in the complete spec of a new service. An update may add a part to a spec from a reply.
    Creation,
}

fn if_zero<'a, T: Default + PartialEq>(
    name: &str,
    (value, default): (&'a mut T, T),
    zero: ZeroUse,
    effect: &'static str,
) -> Option<Setting<'a>> {
    (*value == T::default()).then(|| Setting {
        name: name.to_owned(),
        effect,
        zero,
        fill: Box::new(|| *value = default),
    })
}

/// Returns the settings of a spec that are zero.
fn zero_settings(spec: &mut pb::ServiceSpec) -> Vec<Setting<'_>> {
    let mut all = Vec::new();
    for (name, config) in [("update.parallelism", &mut spec.update), ("rollback.parallelism", &mut spec.rollback)] {
        let Some(config) = config else { continue };
        let value = (&mut config.parallelism, UpdateConfig::default().parallelism);
        all.extend(if_zero(name, value, ZeroUse::Anywhere, "all tasks are replaced at once"));
    }
    if let Some(autoscale) = &mut spec.autoscale {
        let value = (&mut autoscale.quiet_ms, QUIET_DEFAULT.as_secs() * 1_000);
        all.extend(if_zero("autoscale.quiet_ms", value, ZeroUse::Anywhere, "replicas are removed at once"));
    }
    if let Some(Mode::ReplicatedJob(job)) = &mut spec.mode {
        let value = (&mut job.total_completions, job.max_concurrent.max(1));
        all.extend(if_zero("total_completions", value, ZeroUse::Update, "the job runs no task"));
    }
    let Some(pb::TaskSpec { container: Some(container), restart, .. }) = &mut spec.task else { return all };
    if let Some(restart) =
        restart.as_mut().filter(|it| it.condition() != pb::RestartCondition::None && it.delay_rest_ns == 0)
    {
        let value = (&mut restart.delay_ms, pb::RestartPolicy::from(&RestartPolicy::default()).delay_ms);
        all.extend(if_zero("restart.delay_ms", value, ZeroUse::Anywhere, "tasks restart without a delay"));
    }
    let value = (&mut container.stop_grace_ms, ContainerSpec::default().stop_grace.as_secs() * 1_000);
    all.extend(if_zero("stop_grace_ms", value, ZeroUse::Complete, "the tasks get no time to stop"));
    for file in container.secrets.iter_mut().chain(&mut container.configs) {
        let name = format!("the mode of {:?}", file.name);
        all.extend(if_zero(&name, (&mut file.mode, FILE_MODE), ZeroUse::Creation, "only root can read the file"));
    }
    all
}

/// Completes a spec, and returns the warnings. `stored` is the spec that it replaces.
pub(super) fn complete(spec: &mut pb::ServiceSpec, mut stored: Option<pb::ServiceSpec>, zeros: Zeros) -> Vec<String> {
    let is_complete = spec.is_complete();
    let wants_defaults = zeros == Zeros::Default || spec.mode.is_none();
    fill_choices(spec);
    if spec.mode.is_none() {
        // A missing mode must not scale a service down.
        spec.mode = stored.as_ref().map_or(Some(Mode::Replicated(pb::Replicated { replicas: 1 })), |it| it.mode);
    }
    let mut warnings = Vec::new();
    if zeros == Zeros::Literal {
        return warnings;
    }
    let known: Vec<String> =
        stored.iter_mut().filter(|_| is_complete).flat_map(zero_settings).map(|it| it.name).collect();
    for Setting { name, effect, zero, fill } in zero_settings(spec) {
        let may_be_meant = match zero {
            ZeroUse::Anywhere => true,
            ZeroUse::Complete => is_complete,
            ZeroUse::Update => is_complete || stored.is_some(),
            ZeroUse::Creation => is_complete && (stored.is_none() || known.contains(&name)),
        };
        if wants_defaults || !may_be_meant {
            fill();
            if !wants_defaults && zero == ZeroUse::Complete {
                warnings.push(format!("{name} is 0, and gets its default; set `zeros` to ZEROS_LITERAL to keep 0"));
            }
        } else if !known.contains(&name) {
            warnings.push(format!("{name} is 0, so {effect}; for the default, set `zeros` to ZEROS_DEFAULT"));
        }
    }
    if !is_complete && spec.mode == Some(Mode::Replicated(pb::Replicated { replicas: 0 })) {
        warnings.push("replicas is 0, so the service runs no task".to_owned());
    }
    warnings
}

/// Returns a warning if a client has probably forgotten to ask for earlier log lines.
pub(super) fn log_warning(options: pb::LogOptions) -> Option<String> {
    let is_meant = options.follow && (options.stdout || options.stderr);
    (options.with_defaults().tail == 0 && !is_meant)
        .then(|| "tail is 0, so no earlier line is sent; -1 selects all lines".to_owned())
}

/// Replaces the UNSPECIFIED values of ports and of the restart policy.
fn fill_choices(spec: &mut pb::ServiceSpec) {
    let choose = |value: &mut i32, default: i32| *value = if *value == 0 { default } else { *value };
    for port in &mut spec.ports {
        choose(&mut port.protocol, pb::Protocol::Tcp.into());
        choose(&mut port.mode, pb::PublishMode::Ingress.into());
    }
    if let Some(restart) = spec.task.as_mut().and_then(|task| task.restart.as_mut()) {
        choose(&mut restart.condition, pb::RestartCondition::Any.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::replicated;

    /// Returns a spec in which each setting is zero.
    fn sparse(has_mode: bool, is_complete: bool) -> pb::ServiceSpec {
        let container = Some(pb::ContainerSpec { secrets: vec![Default::default()], ..Default::default() });
        let restart = Some(pb::RestartPolicy { condition: pb::RestartCondition::Any.into(), ..Default::default() });
        let task =
            pb::TaskSpec { container, restart, placement: is_complete.then(Default::default), ..Default::default() };
        let mode = has_mode.then(|| Mode::ReplicatedJob(Default::default()));
        pb::ServiceSpec { task: Some(task), mode, update: Some(Default::default()), ..Default::default() }
    }

    #[test]
    fn zero_gets_its_default_unless_the_client_may_mean_it() {
        let other = || Some(pb::ServiceSpec::from(&replicated(3)));
        // The numbers: tasks, parallelism, restart delay, stop grace period, and file mode.
        let table = [
            (sparse(false, false), None, Zeros::Unspecified, "1 1 5000 10000 444", 0),
            (sparse(false, false), other(), Zeros::Unspecified, "3 1 5000 10000 444", 0),
            (sparse(true, false), None, Zeros::Unspecified, "1 0 0 10000 444", 3),
            (sparse(true, false), other(), Zeros::Unspecified, "0 0 0 10000 444", 4),
            (sparse(true, false), None, Zeros::Literal, "0 0 0 0 0", 0),
            (sparse(true, true), None, Zeros::Default, "1 1 5000 10000 444", 0),
            (sparse(true, true), None, Zeros::Unspecified, "0 0 0 0 0", 5),
            (sparse(true, true), other(), Zeros::Unspecified, "0 0 0 0 444", 4),
            (sparse(true, true), Some(sparse(true, true)), Zeros::Unspecified, "0 0 0 0 0", 0),
        ];
        for (row, (mut spec, stored, zeros, expected, warnings)) in table.into_iter().enumerate() {
            assert_eq!(complete(&mut spec, stored, zeros).len(), warnings, "row {row}");
            let tasks = match spec.mode {
                Some(Mode::Replicated(mode)) => mode.replicas,
                Some(Mode::ReplicatedJob(job)) => job.total_completions,
                other => panic!("{other:?}"),
            };
            let task = spec.task.unwrap();
            let pb::ContainerSpec { stop_grace_ms, secrets, .. } = task.container.unwrap();
            let policies = format!("{} {}", spec.update.unwrap().parallelism, task.restart.unwrap().delay_ms);
            assert_eq!(format!("{tasks} {policies} {stop_grace_ms} {:o}", secrets[0].mode), expected, "row {row}");
        }
    }
}
