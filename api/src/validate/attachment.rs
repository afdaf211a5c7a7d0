//! Checks a service's connection to a network, without the state of the cluster.

use skep_proto::model::{NetworkAttachment, Protocol};

use crate::limits::{ALIASES_MAX, DNS_NAME_LEN_MAX, SERVICE_NETWORKS_MAX};

/// The reason why the networks or ports of a service are refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionProblem {
    /// The service cannot be connected to a network in this way.
    #[error("connect the service to network {network:?}: {rule}")]
    Network {
        /// The name or id that the user gave for the network.
        network: String,
        /// The rule that the request breaks.
        rule: &'static str,
    },
    /// An alias is not a DNS name.
    #[error(
        "use {0:?} as an alias: a DNS name has parts of 1 to 63 letters, digits, '-' or '_', with dots between them"
    )]
    Alias(String),
    /// The port cannot be published in this way.
    #[error("publish port {port}/{protocol}: {rule}")]
    Port {
        /// The published port, or the target port if no published port is assigned yet.
        port: u16,
        /// Transport protocol of the port.
        protocol: Protocol,
        /// The rule that the request breaks.
        rule: &'static str,
    },
}

/// Validates one network attachment without using the cluster state. `count` is the service's
/// number of networks.
///
/// # Errors
/// If it breaks a rule.
pub fn check_attachment(attachment: &NetworkAttachment, count: usize) -> Result<(), ConnectionProblem> {
    if let Some(rule) = broken_attachment_rule(attachment, count) {
        return Err(ConnectionProblem::Network { network: attachment.network.clone(), rule });
    }
    let invalid = attachment.aliases.iter().find(|alias| !is_dns_name(alias));
    invalid.map_or(Ok(()), |alias| Err(ConnectionProblem::Alias(alias.clone())))
}

fn broken_attachment_rule(attachment: &NetworkAttachment, count: usize) -> Option<&'static str> {
    let options = &attachment.driver_options;
    Some(match () {
        () if count > SERVICE_NETWORKS_MAX => "a service has at most 64 networks",
        () if attachment.aliases.len() > ALIASES_MAX => "a service has at most 64 aliases on one network",
        // Refuse only `com.docker.*` options. Other driver options just cause a warning, because
        // Docker ignores them too.
        () if options.keys().any(|key| key.starts_with("com.docker.")) => "driver options are not supported; omit them",
        () if options.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > 1_024 => {
            "the driver options have more than 1,024 bytes; omit them"
        }
        () if attachment.container().is_some() && count > 1 => {
            "a service on the network of a container can have no other network"
        }
        () if attachment.is_local() && count > 1 => "a service on host, none or bridge can have no other network",
        () if attachment.is_local() && !attachment.aliases.is_empty() => "only overlay networks have aliases",
        () => return None,
    })
}

fn is_dns_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_allowed);
    text.len() <= DNS_NAME_LEN_MAX && text.split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_must_be_a_dns_name() {
        assert!(is_dns_name("db.example-1") && !is_dns_name("db..example") && !is_dns_name("a b"));
    }
}
