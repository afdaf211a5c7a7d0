//! Flags for the health check of a container. This file does no I/O.

use std::time::Duration;

use clap::Args;

use super::body::HealthCheck;
use crate::error::usage;
use crate::format::units::parse_duration;

/// Flags for the health check.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct HealthFlags {
    /// Command to run to check health
    #[arg(long, value_name = "COMMAND")]
    health_cmd: Option<String>,
    /// Time between running the check
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    health_interval: Option<Duration>,
    /// Maximum time to allow one check to run
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    health_timeout: Option<Duration>,
    /// Start period for the container to initialize before starting health-retries countdown
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    health_start_period: Option<Duration>,
    /// Time between running the check during the start period
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    health_start_interval: Option<Duration>,
    /// Consecutive failures needed to report unhealthy
    #[arg(long, value_name = "NUMBER")]
    health_retries: Option<u32>,
    /// Disable any container-specified HEALTHCHECK
    #[arg(long)]
    no_healthcheck: bool,
}

impl HealthFlags {
    /// Returns the health check that the flags describe. `None` means that the container uses the
    /// health check of its image.
    ///
    /// # Errors
    /// If `--no-healthcheck` is used together with another flag.
    pub(crate) fn check(&self) -> anyhow::Result<Option<HealthCheck>> {
        let nanos = |time: Option<Duration>| time.map(|time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
        let test = self.health_cmd.as_ref().map(|command| vec!["CMD-SHELL".to_owned(), command.clone()]);
        let check = HealthCheck {
            test: test.unwrap_or_default(),
            interval: nanos(self.health_interval),
            timeout: nanos(self.health_timeout),
            start_period: nanos(self.health_start_period),
            start_interval: nanos(self.health_start_interval),
            retries: self.health_retries,
        };
        match (self.no_healthcheck, check == HealthCheck::default()) {
            (false, true) => Ok(None),
            (false, false) => Ok(Some(check)),
            (true, true) => Ok(Some(HealthCheck { test: vec!["NONE".to_owned()], ..check })),
            (true, false) => Err(usage(
                "failed to set the health check: --no-healthcheck cannot be used together with --health flags",
            )),
        }
    }
}
