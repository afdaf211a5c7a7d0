//! Parses placement constraints, placement preferences, hostnames, DNS servers and capabilities.

use std::net::IpAddr;

use skep_proto::model::Constraint;

use crate::error::usage;

/// Prefix of every placement preference. Docker has no other kind of preference.
const SPREAD: &str = "spread=";

/// Parses a constraint, such as `node.role==worker`.
///
/// # Errors
/// If the text is not a constraint.
pub(crate) fn constraint(text: &str) -> anyhow::Result<Constraint> {
    text.parse().map_err(|error| usage(format!("failed to {error}")))
}

/// Parses a preference such as `spread=node.labels.zone` and returns the label.
///
/// # Errors
/// If the text is not a placement preference.
pub(crate) fn preference(text: &str) -> anyhow::Result<String> {
    match text.strip_prefix(SPREAD).map(str::trim) {
        Some(label) if !label.is_empty() => Ok(label.to_owned()),
        _ => Err(usage(format!(
            "failed to use {text:?} as a placement preference: write spread=LABEL, as in spread=node.labels.zone"
        ))),
    }
}

/// Converts `NAME:IP` to a line of /etc/hosts.
///
/// # Errors
/// If the text does not have the form `NAME:IP`.
pub(crate) fn host(text: &str) -> anyhow::Result<String> {
    let pair = text.split_once(':').filter(|(name, _)| !name.is_empty());
    if let Some((name, "host-gateway")) = pair {
        return Ok(format!("host-gateway {name}"));
    }
    let pair = pair.and_then(|(name, ip)| Some((name, ip.parse::<IpAddr>().ok()?)));
    pair.map(|(name, ip)| format!("{ip} {name}"))
        .ok_or_else(|| usage(format!("failed to use {text:?} as a host: write NAME:IP")))
}

/// Checks the address of a name server.
///
/// # Errors
/// If the text is not an IP address.
pub(crate) fn name_server(text: &str) -> anyhow::Result<String> {
    let ip = text.trim().parse::<IpAddr>();
    ip.map(|ip| ip.to_string())
        .map_err(|_| usage(format!("failed to use {text:?} as a name server: give its IP address")))
}

/// Returns the kernel's name of a capability, for example `CAP_NET_ADMIN` for `net_admin`.
pub(crate) fn capability(text: &str) -> String {
    let name = text.trim().to_ascii_uppercase();
    if name == "ALL" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placement_preference_must_use_the_spread_strategy() {
        assert_eq!(preference("spread=node.labels.zone").unwrap(), "node.labels.zone");
        for bad in ["node.labels.zone", "pack=x", "spread=", ""] {
            let error = preference(bad).unwrap_err().to_string();
            assert!(error.contains("as a placement preference: write spread=LABEL"), "{error}");
            assert!(!error.contains("constraint"), "{error}");
        }
    }

    #[test]
    fn host_flag_is_converted_to_a_line_of_the_hosts_file() {
        assert_eq!(host("db:10.0.0.1").unwrap(), "10.0.0.1 db");
        assert_eq!(host("db:fe80::1").unwrap(), "fe80::1 db");
        for bad in ["db", ":10.0.0.1", "db:x", ""] {
            assert!(host(bad).is_err(), "{bad}");
        }
        assert!(name_server("8.8.8.8").is_ok() && name_server("dns.example").is_err());
    }

    #[test]
    fn capability_names_are_normalized() {
        for (text, name) in [("net_admin", "CAP_NET_ADMIN"), ("CAP_CHOWN", "CAP_CHOWN"), ("all", "ALL")] {
            assert_eq!(capability(text), name);
        }
    }
}
