//! The settings of the autoscaler, which chooses the number of replicas of a service.

use std::time::Duration;

use super::moment::Moment;

/// Default time for which the load must stay low before replicas are removed.
pub const QUIET_DEFAULT: Duration = Duration::from_secs(300);

/// The bounds for the number of replicas, and the load that each task should have on average.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Autoscale {
    /// Minimum number of replicas.
    pub min_replicas: u32,
    /// Maximum number of replicas.
    pub max_replicas: u32,
    /// Target CPU usage, as a percentage of the task's CPU reservation. Falls back to the task's
    /// CPU limit if there is no reservation, and then to one CPU.
    pub cpu_percent: Option<u32>,
    /// Target memory usage, as a percentage of the task's memory reservation. Falls back to the
    /// task's memory limit if there is no reservation.
    pub memory_percent: Option<u32>,
    /// A custom metric that each task serves over HTTP.
    pub metric: Option<MetricTarget>,
    /// Time for which the load must stay low before replicas are removed.
    pub quiet: Duration,
}

impl Autoscale {
    /// Clamps `replicas` to the range from the minimum to the maximum.
    #[must_use]
    pub fn bounded(&self, replicas: u32) -> u32 {
        replicas.min(self.max_replicas).max(self.min_replicas)
    }
}

/// A custom metric that each task serves over HTTP, such as the length of the task's queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricTarget {
    /// Port in the container.
    pub port: u16,
    /// Path of the request, with its leading slash.
    pub path: String,
    /// The target value, in thousandths.
    pub target_millis: u64,
}

/// Records that the autoscaler changed the replica count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScaleEvent {
    /// Time of the change.
    pub at: Moment,
    /// Number of replicas before the change.
    pub from: u32,
    /// Number of replicas after the change.
    pub to: u32,
    /// The measurement that caused the change, in a few words.
    pub reason: String,
}

/// Parses a non-negative decimal number, and returns it in thousandths.
#[must_use]
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
pub fn parse_millis(text: &str) -> Option<u64> {
    let number: f64 = text.trim().parse().ok()?;
    (0.0..=1e15).contains(&number).then(|| (number * 1000.0).round() as u64)
}

/// Formats thousandths as a decimal number.
#[must_use]
pub fn millis_text(millis: u64) -> String {
    skep_common::decimal::format(millis, 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_must_be_finite_and_non_negative() {
        assert_eq!(["100\n", "0.25", "1e3"].map(parse_millis), [Some(100_000), Some(250), Some(1_000_000)]);
        assert_eq!(["", "-1", "NaN", "inf", "1 2"].map(parse_millis), [None; 5]);
        assert_eq!([100_000, 250, 0].map(millis_text), ["100", "0.25", "0"]);
    }
}
