//! The flags of `service create` and `service update` for autoscaling. This file does no I/O.

use std::time::Duration;

use clap::Args;
use skep_proto::model::autoscale::{QUIET_DEFAULT, parse_millis};
use skep_proto::model::{Autoscale, MetricTarget, Mode, ServiceSpec};

use crate::error::usage;
use crate::format::units::parse_duration;

#[derive(Args, Clone, Debug, Default, PartialEq)]
pub(super) struct AutoscaleSettings {
    /// Minimum number of tasks for autoscaling (default: 1)
    #[arg(long, value_name = "NUMBER")]
    replicas_min: Option<u32>,
    /// Maximum number of tasks for autoscaling; 0 turns autoscaling off
    #[arg(long, value_name = "NUMBER")]
    replicas_max: Option<u32>,
    /// Target for average CPU use, in percent of the reservation, the limit or one CPU (0: off)
    #[arg(long, value_name = "PERCENT%", value_parser = parse_percent)]
    scale_cpu: Option<u32>,
    /// Target for average memory use, in percent of the reservation or the limit (0: off)
    #[arg(long, value_name = "PERCENT%", value_parser = parse_percent)]
    scale_memory: Option<u32>,
    /// Target average for a metric that each task serves over HTTP, such as 8080/queue=30
    #[arg(long, value_name = "PORT/PATH=TARGET|none", value_parser = parse_metric)]
    scale_metric: Option<MetricArg>,
    /// Time for which the load must stay low before tasks are removed (default: 5m)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    scale_quiet_period: Option<Duration>,
}

/// The value of `--scale-metric`. `None` turns off scaling by a custom metric.
#[derive(Clone, Debug, PartialEq)]
struct MetricArg(Option<MetricTarget>);

impl AutoscaleSettings {
    /// Applies the autoscaling flags to the spec. If the user did not give `--replicas`, also
    /// clamps the replica count to the autoscaling range.
    ///
    /// # Errors
    /// If the resulting spec has no maximum number of replicas.
    pub(super) fn apply(&self, spec: &mut ServiceSpec, has_replicas: bool) -> anyhow::Result<()> {
        if *self == Self::default() {
            return Ok(());
        }
        let old = spec.autoscale.take();
        if *self == (Self { replicas_max: Some(0), ..Self::default() }) {
            return Ok(());
        }
        let max_replicas = self.replicas_max.or(old.as_ref().map(|old| old.max_replicas)).filter(|max| *max > 0);
        let max_replicas = max_replicas.ok_or_else(|| {
            usage(format!("failed to scale {} automatically: it needs an upper limit; add --replicas-max", spec.name))
        })?;
        let (cpu_percent, memory_percent, metric, quiet) = (None, None, None, QUIET_DEFAULT);
        let old =
            old.unwrap_or(Autoscale { min_replicas: 1, max_replicas, cpu_percent, memory_percent, metric, quiet });
        let settings = Autoscale {
            min_replicas: self.replicas_min.unwrap_or(old.min_replicas),
            max_replicas,
            cpu_percent: self.scale_cpu.or(old.cpu_percent).filter(|percent| *percent > 0),
            memory_percent: self.scale_memory.or(old.memory_percent).filter(|percent| *percent > 0),
            metric: self.scale_metric.clone().map_or(old.metric, |given| given.0),
            quiet: self.scale_quiet_period.unwrap_or(old.quiet),
        };
        if let (Mode::Replicated { replicas }, false) = (&mut spec.mode, has_replicas) {
            *replicas = settings.bounded(*replicas);
        }
        spec.autoscale = Some(settings);
        Ok(())
    }
}

fn parse_percent(text: &str) -> Result<u32, String> {
    let digits = text.strip_suffix('%').or((text == "0").then_some(text));
    digits
        .and_then(|digits| digits.parse().ok())
        .ok_or_else(|| "the value must be a percentage, such as 70%".to_owned())
}

fn parse_metric(text: &str) -> Result<MetricArg, String> {
    let read = || {
        let (place, target) = text.rsplit_once('=')?;
        let (port, path) = place.split_at(place.find('/')?);
        Some(MetricTarget { port: port.parse().ok()?, path: path.to_owned(), target_millis: parse_millis(target)? })
    };
    let target = read().filter(|target| target.port > 0 && target.target_millis > 0);
    if target.is_none() && text != "none" {
        return Err(
            "the value must be none or PORT/PATH=TARGET with a target of at least 0.001, such as 8080/queue=30"
                .to_owned(),
        );
    }
    Ok(MetricArg(target))
}
