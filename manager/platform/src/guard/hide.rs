//! Removes the values that only deployers and admins may see from specs.

pub(super) use skep_common::mask::HIDDEN;
use skep_proto::model::backup_policy::{POLICY_LABEL, split_command};
use skep_proto::pb;

pub(super) fn hide_service(spec: &mut pb::ServiceSpec) {
    spec.task.iter_mut().for_each(hide_task);
    for (_, text) in spec.labels.iter_mut().filter(|(key, _)| key.starts_with(POLICY_LABEL)) {
        if let (settings, Some(_)) = split_command(text) {
            *text = format!("{settings}tar_command={HIDDEN}");
        }
    }
}

/// Hides all words but the name of the program. A file can put any secret there, and no spec knows which.
fn hide_arguments<'a>(words: impl Iterator<Item = &'a mut String>) {
    let is_program =
        |word: &str| word.chars().all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it)) && !word.starts_with('-');
    for (position, word) in words.enumerate() {
        if position > 0 || !is_program(word) {
            HIDDEN.clone_into(word);
        }
    }
}

/// Hides all variables, the arguments of commands, and the options of volumes and log drivers, which can hold passwords.
pub(super) fn hide_task(task: &mut pb::TaskSpec) {
    let Some(container) = &mut task.container else { return };
    hide_arguments(container.command.iter_mut().chain(&mut container.args));
    hide_arguments(container.health.iter_mut().flat_map(|health| health.test.iter_mut().skip(1)));
    let steps = container.pre_start.iter_mut().filter_map(|step| step.hook.as_mut());
    let hooks = container.post_start.iter_mut().chain(&mut container.pre_stop).chain(steps);
    let mut hooks = Vec::from_iter(hooks);
    hooks.iter_mut().for_each(|hook| hide_arguments(hook.command.iter_mut()));
    for variable in container.env.iter_mut().chain(hooks.into_iter().flat_map(|hook| &mut hook.env)) {
        if let Some((name, _)) = variable.split_once('=') {
            *variable = format!("{name}={HIDDEN}");
        }
    }
    let volumes = container.mounts.iter_mut().filter_map(|mount| Some(&mut mount.volume.as_mut()?.driver_options));
    for options in volumes.chain(container.log_driver.as_mut().map(|driver| &mut driver.options)) {
        options.values_mut().for_each(|value| HIDDEN.clone_into(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn viewer_sees_only_the_programs_of_commands_and_checks() {
        let words = |line: &str| Vec::from_iter(line.split('|').map(str::to_owned));
        for (args, test, shown) in [
            ("redis-server|--requirepass|word", "CMD|redis-cli|-a|word", "redis-server|*|* CMD|redis-cli|*|*"),
            ("--password=word", "CMD-SHELL|mysqladmin ping -pword", "* CMD-SHELL|*"),
        ] {
            let health = Some(pb::HealthCheck { test: words(test), ..Default::default() });
            let container = pb::ContainerSpec { args: words(args), health, ..Default::default() };
            let mut task = pb::TaskSpec { container: Some(container), ..Default::default() };
            hide_task(&mut task);
            let container = task.container.unwrap();
            let found = format!("{} {}", container.args.join("|"), container.health.unwrap().test.join("|"));
            assert_eq!(found.replace(HIDDEN, "*"), shown);
        }
    }
}
