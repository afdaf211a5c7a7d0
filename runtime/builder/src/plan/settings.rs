//! Checks the values of the instructions that only change the configuration of an image.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde_json::{Value, json};
use skep_common::duration;

use crate::dockerfile::{Checked, Expander, StatementFlags, quoted};

/// Expands the pairs of `ENV` or `LABEL`, and returns their text for the history too.
pub(super) fn pairs(expander: Expander<'_>, written: &[(String, String)]) -> Checked<(Vec<(String, String)>, String)> {
    let mut pairs = Vec::new();
    for (name, value) in written {
        let name = expander.flag(Some(name))?.ok_or_else(|| format!("the name {} is empty", quoted(name)))?;
        pairs.push((name, expander.word(value)?));
    }
    let text = pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ");
    Ok((pairs, text))
}

/// Formats arguments as the history shows them: `["a" "b"]`.
pub(super) fn quoted_list(args: &[String]) -> String {
    format!("[{}]", args.iter().map(|it| json!(it).to_string()).collect::<Vec<_>>().join(" "))
}

/// Returns the ports of `EXPOSE`, each as `80/tcp`. A variable may hold several ports.
pub(super) fn ports(expander: Expander<'_>, words: &[String]) -> Checked<BTreeSet<String>> {
    let mut ranges = Vec::new();
    for text in expander.word(&words.join(" "))?.split_whitespace() {
        let invalid = || format!("the port {} is invalid; write 80, 53/udp or 8000-8010", quoted(text));
        ranges.push(port_range(text).ok_or_else(invalid)?);
    }
    if ranges.iter().map(|(range, _)| range.len()).sum::<usize>() > 3 << 16 {
        return Err("EXPOSE lists more ports than exist; remove the repeated ranges".to_owned());
    }
    Ok(ranges.into_iter().flat_map(|(range, protocol)| range.map(move |port| format!("{port}/{protocol}"))).collect())
}

fn port_range(text: &str) -> Option<(RangeInclusive<u16>, &'static str)> {
    // An address and a port of the host are allowed, but have no effect.
    let text = text.rsplit(':').next()?.trim_end_matches('/');
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = ["tcp", "udp", "sctp"].into_iter().find(|it| it.eq_ignore_ascii_case(protocol))?;
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let range = first.parse().ok()?..=last.parse().ok()?;
    (!range.is_empty()).then_some((range, protocol))
}

/// Returns the health check as JSON, and its text for the history.
pub(super) fn health_check(test: &[String], flags: &StatementFlags) -> Checked<(Value, String)> {
    let (mut check, mut history) = (json!({"Test": test}), format!("Test:[{}]", test.join(" ")));
    for (flag, field) in [
        ("interval", "Interval"),
        ("timeout", "Timeout"),
        ("start-period", "StartPeriod"),
        ("start-interval", "StartInterval"),
    ] {
        let text = flags.get(flag).unwrap_or("0");
        let invalid = || format!("--{flag} must be a time such as 30s, and at least 1ms, not {}", quoted(text));
        let time = duration::parse(text).filter(|it| it.is_zero() || it.as_millis() > 0).ok_or_else(invalid)?;
        check[field] = i64::try_from(time.as_nanos()).map_err(|_| invalid())?.into();
        history += &format!(" {field}:{}", duration::go_duration(time));
    }
    let text = flags.get("retries").unwrap_or("0");
    let retries: u32 = text.parse().map_err(|_| format!("--retries must be 0 or more, not {}", quoted(text)))?;
    check["Retries"] = retries.into();
    Ok((check, format!("{{{history} Retries:{retries}}}")))
}

/// Checks the name or the number of a signal.
pub(super) fn signal(text: String) -> Checked<String> {
    match skep_runtime::container::signal::number(&text) {
        Some(_) => Ok(text),
        None => Err(format!("the signal {} is unknown; write SIGTERM or 15, for example", quoted(&text))),
    }
}
