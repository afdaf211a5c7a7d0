//! The `service scale` command.

use clap::Args;
use skep_proto::model::{Mode, ServiceSpec};
use skep_proto::pb;

use super::settings::set_replicas;
use super::update::change;
use super::{get, paused_scale};
use crate::connect::Daemon;
use crate::error::{all, in_turn, split_results, usage};
use crate::exit::Exit;
use crate::output::print;
use crate::wait::{WaitFlags, converge_until};

/// Flags of `service scale`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ScaleFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Services and their new numbers of tasks
    #[arg(required = true, value_name = "SERVICE=REPLICAS")]
    targets: Vec<String>,
}

/// Scales the given services, then waits until all of them have converged.
///
/// # Errors
/// If a service could not be scaled or does not converge in time. The errors of all services are
/// joined into one error.
pub(super) async fn run(daemon: &Daemon, flags: &ScaleFlags) -> anyhow::Result<Exit> {
    // Checks all arguments before the first change. So if one argument is wrong, no service is
    // changed.
    let targets: Vec<(&str, u32)> = flags.targets.iter().map(|text| target(text)).collect::<anyhow::Result<_>>()?;
    let deadline = flags.wait.deadline();
    let results = in_turn(targets.into_iter().map(|(word, replicas)| scale(daemon, word, replicas))).await;
    let (scaled, mut errors) = split_results(results);
    if !flags.wait.detach {
        for service in &scaled {
            let result = if paused_scale::is_paused(service) {
                paused_scale::wait(daemon, service, &flags.wait, deadline).await
            } else {
                converge_until(daemon, service, &flags.wait, deadline).await
            };
            match result {
                Ok(Exit::Done) => {}
                Ok(other) => return Ok(other),
                Err(error) => errors.push(error),
            }
        }
    }
    all(errors)?;
    Ok(Exit::Done)
}

async fn scale(daemon: &Daemon, word: &str, replicas: u32) -> anyhow::Result<pb::Service> {
    let current = get(daemon, word).await?;
    let mode = ServiceSpec::try_from(current.spec.clone().unwrap_or_default())?.mode;
    // If the update is paused and the replica count is unchanged, skip the write. Writing the same
    // spec would restart the failed update.
    let service = if paused_scale::is_paused(&current) && mode == (Mode::Replicated { replicas }) {
        current
    } else {
        change(daemon, word, &|spec: &mut ServiceSpec| set_replicas(spec, replicas)).await?
    };
    print(&format!("{word} scaled to {replicas}\n"))?;
    Ok(service)
}

fn target(text: &str) -> anyhow::Result<(&str, u32)> {
    let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
    let pair = pair.and_then(|(name, number)| Some((name, number.parse().ok()?)));
    pair.ok_or_else(|| usage(format!("failed to scale {text:?}: write SERVICE=REPLICAS, such as web=3")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_argument_is_a_name_and_a_number() {
        assert_eq!(target("web=3").unwrap(), ("web", 3));
        for bad in ["web", "=3", "web=", "web=-1", "web=x"] {
            assert!(target(bad).is_err(), "{bad}");
        }
    }
}
