//! Removes the values that only deployers and admins may see from specs.

use skep_proto::pb;

/// The text in place of a value.
pub(super) const HIDDEN: &str = "<hidden>";

pub(super) fn hide_service(spec: &mut pb::ServiceSpec) {
    spec.task.iter_mut().for_each(hide_task);
}

/// Hides all variables, and the options of volumes and log drivers, which can hold passwords.
pub(super) fn hide_task(task: &mut pb::TaskSpec) {
    let Some(container) = &mut task.container else { return };
    let steps = container.pre_start.iter_mut().filter_map(|step| step.hook.as_mut());
    let hooks = container.post_start.iter_mut().chain(&mut container.pre_stop).chain(steps);
    for variable in container.env.iter_mut().chain(hooks.flat_map(|hook| &mut hook.env)) {
        if let Some((name, _)) = variable.split_once('=') {
            *variable = format!("{name}={HIDDEN}");
        }
    }
    let volumes = container.mounts.iter_mut().filter_map(|mount| Some(&mut mount.volume.as_mut()?.driver_options));
    for options in volumes.chain(container.log_driver.as_mut().map(|driver| &mut driver.options)) {
        options.values_mut().for_each(|value| HIDDEN.clone_into(value));
    }
}
