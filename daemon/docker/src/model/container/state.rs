//! Describes the state of a container in words, as `docker ps` shows it.

use std::time::Duration;

use skep_common::duration::human_duration;
use skep_engine::container::{ContainerDetails, ContainerState, HealthStatus};

/// Returns a text such as `Up 3 minutes (healthy)`.
pub(super) fn status_text(container: &ContainerDetails, now_ns: u64) -> String {
    let since = |at_ns: u64| human_duration(Duration::from_nanos(now_ns.saturating_sub(at_ns)));
    let (code, up) = (container.exit_code, since(container.started_ns));
    match container.state {
        ContainerState::Created => "Created".to_owned(),
        ContainerState::Running => match container.health.as_ref().map(|health| health.status) {
            None => format!("Up {up}"),
            Some(HealthStatus::Starting) => format!("Up {up} (health: starting)"),
            Some(status) => format!("Up {up} ({})", status.name()),
        },
        ContainerState::Paused => format!("Up {up} (Paused)"),
        ContainerState::Restarting => format!("Restarting ({code}) {} ago", since(container.finished_ns)),
        ContainerState::Removing => "Removal In Progress".to_owned(),
        ContainerState::Exited => format!("Exited ({code}) {} ago", since(container.finished_ns)),
        ContainerState::Dead => "Dead".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use skep_engine::container::HealthState;

    use super::*;

    #[test]
    fn container_states_have_the_same_text_as_in_docker() {
        let second = 1_000_000_000;
        let text = |state, health: Option<HealthStatus>| {
            let health = health.map(|status| HealthState { status, ..HealthState::default() });
            let (started_ns, finished_ns) = (second, 2 * second);
            let details =
                ContainerDetails { state, health, started_ns, finished_ns, exit_code: 3, ..Default::default() };
            status_text(&details, 5 * second)
        };
        assert_eq!(text(ContainerState::Running, None), "Up 4 seconds");
        assert_eq!(text(ContainerState::Running, Some(HealthStatus::Starting)), "Up 4 seconds (health: starting)");
        assert_eq!(text(ContainerState::Running, Some(HealthStatus::Healthy)), "Up 4 seconds (healthy)");
        assert_eq!(text(ContainerState::Paused, None), "Up 4 seconds (Paused)");
        assert_eq!(text(ContainerState::Restarting, None), "Restarting (3) 3 seconds ago");
        assert_eq!(text(ContainerState::Exited, None), "Exited (3) 3 seconds ago");
    }
}
