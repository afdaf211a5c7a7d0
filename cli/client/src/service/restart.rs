//! The `service restart` command.

use anyhow::bail;
use clap::Args;
use skep_proto::pb;

use super::job::wait::is_job;
use super::paused_scale::is_paused;
use super::update::accepted;
use super::{get, id, name};
use crate::connect::Daemon;
use crate::exit::Exit;
use crate::output::print;
use crate::wait::{WaitFlags, converge};

/// Flags of `service restart`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RestartFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Names or ids of services; each waits for the one before it
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// Restarts the services one after the other, and stops at the first one that fails.
///
/// # Errors
/// If a service cannot be restarted, or does not converge in time.
pub(super) async fn run(daemon: &Daemon, flags: &RestartFlags) -> anyhow::Result<Exit> {
    let mut ids = Vec::new();
    for word in &flags.services {
        let service = get(daemon, word).await?;
        check(&service)?;
        ids.push(id(&service));
    }
    for (word, id) in flags.services.iter().zip(ids) {
        // An update may have paused while an earlier service restarted.
        check(&get(daemon, &id).await?)?;
        let service = accepted(daemon.control().restart_service(pb::RefRequest { r#ref: id }).await?.into_inner())?;
        print(&format!("{word}\n"))?;
        let exit = converge(daemon, &service, &flags.wait).await?;
        if exit != Exit::Done {
            return Ok(exit);
        }
    }
    Ok(Exit::Done)
}

/// Refuses a restart that would do more than its user expects.
fn check(service: &pb::Service) -> anyhow::Result<()> {
    let name = name(service);
    if is_job(service) {
        bail!("restart service {name}: it is a job; `skep service run {name}` runs it again");
    }
    let replaces = service.update_status.as_ref().is_some_and(|status| status.replaces);
    if is_paused(service) && replaces && !was_restarted(service) {
        bail!(
            "restart service {name}: its update is paused, and a restart would give all tasks the new version; \
             use `skep service update --resume {name}`, or `skep service rollback {name}`"
        );
    }
    Ok(())
}

/// Returns whether the last change of a service was a restart.
fn was_restarted(service: &pb::Service) -> bool {
    let specs = [&service.spec, &service.previous_spec];
    let [Some(new), Some(old)] = specs.map(|spec| spec.as_ref()?.task.as_ref()) else { return false };
    new != old && *new == pb::TaskSpec { force_update: new.force_update, ..old.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paused_update_prevents_a_restart_unless_it_is_one() {
        let spec = |image: &str, force_update| {
            let container = Some(pb::ContainerSpec { image: image.to_owned(), ..Default::default() });
            let task = Some(pb::TaskSpec { container, force_update, ..Default::default() });
            Some(pb::ServiceSpec { task, ..Default::default() })
        };
        for (what, state, replaces, newest, is_allowed) in [
            ("a finished update", pb::UpdateState::Completed, true, spec("b", 0), true),
            ("a paused update", pb::UpdateState::Paused, true, spec("b", 1), false),
            ("a scaling within the pause", pb::UpdateState::Paused, true, spec("a", 0), false),
            ("a failed restart", pb::UpdateState::Paused, true, spec("a", 1), true),
            ("a failed first start", pb::UpdateState::Paused, false, spec("b", 0), true),
        ] {
            let update_status = Some(pb::UpdateStatus { state: state.into(), replaces, ..Default::default() });
            let service =
                pb::Service { spec: newest, previous_spec: spec("a", 0), update_status, ..Default::default() };
            assert_eq!(check(&service).is_ok(), is_allowed, "{what}");
        }
    }
}
