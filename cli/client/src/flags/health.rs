//! Flags for the health check of a container. This file does no I/O.

use std::time::Duration;

use clap::Args;
use skep_wire::bodies::ImageHealthCheck;

use crate::error::usage;
use crate::format::units::parse_duration;

/// Flags for the health check.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct HealthFlags {
    /// Command to run to check health
    #[arg(long, value_name = "COMMAND")]
    pub(crate) health_cmd: Option<String>,
    /// Time between running the check
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_interval: Option<Duration>,
    /// Maximum time to allow one check to run
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_timeout: Option<Duration>,
    /// Start period for the container to initialize before starting health-retries countdown
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_start_period: Option<Duration>,
    /// Time between running the check during the start period
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_start_interval: Option<Duration>,
    /// Consecutive failures needed to report unhealthy
    #[arg(long, value_name = "NUMBER")]
    pub(crate) health_retries: Option<u32>,
    /// Disable any container-specified HEALTHCHECK
    #[arg(long)]
    pub(crate) no_healthcheck: bool,
}

impl HealthFlags {
    /// Returns whether the user has given one of the flags.
    ///
    /// # Errors
    /// If `--no-healthcheck` is used together with another flag.
    pub(crate) fn is_given(&self) -> anyhow::Result<bool> {
        let times = [self.health_interval, self.health_timeout, self.health_start_period, self.health_start_interval];
        let has_setting = self.health_cmd.is_some() || self.health_retries.is_some() || times != [None; 4];
        if self.no_healthcheck && has_setting {
            return Err(usage(
                "failed to set the health check: --no-healthcheck cannot be used together with --health flags",
            ));
        }
        Ok(self.no_healthcheck || has_setting)
    }

    /// Returns the health check that the flags describe. `None` means that the container uses the
    /// health check of its image.
    ///
    /// # Errors
    /// Same as [`HealthFlags::is_given`].
    pub(crate) fn check(&self) -> anyhow::Result<Option<ImageHealthCheck>> {
        let test = match &self.health_cmd {
            Some(command) => vec!["CMD-SHELL".to_owned(), command.clone()],
            None if self.no_healthcheck => vec!["NONE".to_owned()],
            None => Vec::new(),
        };
        Ok(self.is_given()?.then(|| ImageHealthCheck {
            test,
            interval: self.health_interval.unwrap_or_default(),
            timeout: self.health_timeout.unwrap_or_default(),
            start_period: self.health_start_period.unwrap_or_default(),
            start_interval: self.health_start_interval.unwrap_or_default(),
            retries: self.health_retries.unwrap_or_default(),
        }))
    }
}
