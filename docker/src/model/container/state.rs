//! Describes the state of a container in words, as `docker ps` shows it.

use skep_engine::container::{ContainerDetails, ContainerState, HealthStatus};

/// Returns a text such as `Up 3 minutes (healthy)`.
pub(super) fn status_text(container: &ContainerDetails, now_ns: u64) -> String {
    let since = |at_ns: u64| duration_text(now_ns.saturating_sub(at_ns) / 1_000_000_000);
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

/// Returns a duration as text, for example `3 minutes`. *Source:* Docker, including the thresholds
/// between the units.
fn duration_text(seconds: u64) -> String {
    let minutes = seconds / 60;
    // Hours are rounded to the nearest number.
    let hours = (seconds + 1800) / 3600;
    match (seconds, minutes, hours) {
        (0, ..) => "Less than a second".to_owned(),
        (1, ..) => "1 second".to_owned(),
        (2..60, ..) => format!("{seconds} seconds"),
        (_, 1, _) => "About a minute".to_owned(),
        (_, 2..60, _) => format!("{minutes} minutes"),
        (.., 1) => "About an hour".to_owned(),
        (.., 2..48) => format!("{hours} hours"),
        (.., 48..336) => format!("{} days", hours / 24),
        (.., 336..1440) => format!("{} weeks", hours / 24 / 7),
        (.., 1440..17520) => format!("{} months", hours / 24 / 30),
        _ => format!("{} years", hours / 24 / 365),
    }
}

#[cfg(test)]
mod tests {
    use skep_engine::container::HealthState;

    use super::*;

    #[test]
    fn durations_have_the_same_text_as_in_docker() {
        const HOUR: u64 = 3600;
        for (seconds, expected) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (59, "59 seconds"),
            (60, "About a minute"),
            (3599, "59 minutes"),
            (HOUR, "About an hour"),
            (47 * HOUR, "47 hours"),
            (48 * HOUR, "2 days"),
            (14 * 24 * HOUR, "2 weeks"),
            (60 * 24 * HOUR, "2 months"),
            (730 * 24 * HOUR, "2 years"),
        ] {
            assert_eq!(duration_text(seconds), expected);
        }
    }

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
