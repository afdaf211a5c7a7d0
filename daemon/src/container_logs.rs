//! The options of `skep daemon` for the logs of containers.

use anyhow::{Context, bail};
use clap::Args;
use skep_engine::container::{ContainerError, LogChoice};

/// The log driver for containers and tasks that name none.
#[derive(Args, Clone, Debug)]
pub(crate) struct ContainerLogOptions {
    /// Log driver for containers and tasks that name none: json-file, local, syslog, journald or
    /// none (default: compact files, as with local)
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// Default option of that log driver, such as max-size=10m; may be given several times
    #[arg(long, value_name = "KEY=VALUE")]
    log_opt: Vec<String>,
}

impl ContainerLogOptions {
    /// Returns the driver with its options.
    ///
    /// # Errors
    /// If the driver or an option is invalid.
    pub(crate) fn choice(&self) -> anyhow::Result<LogChoice> {
        let pair = |text: &String| {
            let pair = text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
            pair.with_context(|| format!("use {text:?} as a log option: write KEY=VALUE"))
        };
        let options = self.log_opt.iter().map(pair).collect::<anyhow::Result<_>>()?;
        let choice = LogChoice { driver: self.log_driver.clone().unwrap_or_default(), options };
        match choice.check() {
            Err(ContainerError::Invalid { reason }) => {
                bail!("use the options log-driver and log-opt of the daemon: {reason}")
            }
            checked => Ok(checked.map(|()| choice)?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choice(driver: &str, option: &str) -> Result<LogChoice, String> {
        let options = ContainerLogOptions { log_driver: Some(driver.to_owned()), log_opt: vec![option.to_owned()] };
        options.choice().map_err(|error| error.to_string())
    }

    #[test]
    fn daemon_accepts_only_valid_log_defaults() {
        assert_eq!(choice("json-file", "labels=a,b=c").unwrap().options["labels"], "a,b=c");
        assert!(choice("json-file", "max-size").unwrap_err().contains("write KEY=VALUE"));
        assert!(choice("syslog", "max-size=1m").unwrap_err().contains("unknown log opt 'max-size' for syslog"));
    }
}
