//! The flags for the networks of a service.

use clap::{Args, ValueEnum};
use skep_proto::model::{EndpointMode, NetworkAttachment, ServiceSpec};
use skep_proto::pb;
use tonic::Code;

use crate::connect::Daemon;
use crate::error::usage;
use crate::json::id_text;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum EndpointModeArg {
    Vip,
    Dnsrr,
}

/// The `--endpoint-mode` flag, shared by `service create` and `service update`.
#[derive(Args, Clone, Debug, Default)]
struct EndpointModeFlag {
    /// What the service's name resolves to: a virtual address, or the addresses of its tasks
    #[arg(long, value_enum, value_name = "MODE")]
    endpoint_mode: Option<EndpointModeArg>,
}

impl EndpointModeFlag {
    fn apply(&self, spec: &mut ServiceSpec) {
        match self.endpoint_mode {
            Some(EndpointModeArg::Vip) => spec.endpoint_mode = EndpointMode::Vip,
            Some(EndpointModeArg::Dnsrr) => spec.endpoint_mode = EndpointMode::Dnsrr,
            None => {}
        }
    }
}

/// The network flags of `service create`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct ServiceNetworkFlags {
    /// Connect the tasks to a network: NAME, name=NAME,alias=ALIAS, or container:NAME
    #[arg(long, value_name = "NETWORK")]
    network: Vec<String>,
    #[command(flatten)]
    mode: EndpointModeFlag,
}

impl ServiceNetworkFlags {
    /// Sets the networks and the endpoint mode of a spec.
    ///
    /// # Errors
    /// If the value of a flag is invalid.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        spec.task.networks = self.network.iter().map(|text| attachment(text)).collect::<Result<_, _>>()?;
        self.mode.apply(spec);
        Ok(())
    }
}

/// The network flags of `service update`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct ServiceNetworkEdits {
    /// Add a network, or replace its aliases: NAME, name=NAME,alias=ALIAS, or container:NAME
    #[arg(long, value_name = "NETWORK")]
    network_add: Vec<String>,
    /// Remove a network
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,
    #[command(flatten)]
    mode: EndpointModeFlag,
}

/// The network flags of `service update`, with network names resolved to ids. A stored spec
/// contains only ids.
#[derive(Debug, Default)]
pub(super) struct ResolvedNetworkEdits {
    added: Vec<NetworkAttachment>,
    /// For each network to remove: the name that the user gave, and the id.
    removed: Vec<(String, String)>,
    mode: EndpointModeFlag,
}

impl ServiceNetworkEdits {
    /// Asks the managers for the ids of the networks.
    ///
    /// # Errors
    /// If the value of a flag is invalid, or if the managers do not answer.
    pub(super) async fn resolve(&self, daemon: &Daemon) -> anyhow::Result<ResolvedNetworkEdits> {
        let mut edits = ResolvedNetworkEdits { mode: self.mode.clone(), ..ResolvedNetworkEdits::default() };
        for text in &self.network_add {
            let added = attachment(text)?;
            edits.added.push(NetworkAttachment { network: network_id(daemon, &added.network).await?, ..added });
        }
        for word in &self.network_rm {
            edits.removed.push((word.clone(), network_id(daemon, word).await?));
        }
        Ok(edits)
    }
}

impl ResolvedNetworkEdits {
    /// Adds and removes networks in the spec. Returns a message for each attempt to remove a
    /// network that is not in the spec.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Vec<String> {
        let networks = &mut spec.task.networks;
        let missing = self.removed.iter().filter(|(_, id)| networks.iter().all(|there| there.network != *id));
        let missing = missing.map(|(word, _)| format!("no network {word:?}, so none was removed")).collect();
        networks.retain(|there| self.removed.iter().all(|(_, id)| *id != there.network));
        for added in &self.added {
            match networks.iter_mut().find(|there| there.network == added.network) {
                Some(there) => there.clone_from(added),
                None => networks.push(added.clone()),
            }
        }
        self.mode.apply(spec);
        missing
    }
}

/// Resolves an overlay network name to its id. Returns any other name, such as `host`, unchanged.
async fn network_id(daemon: &Daemon, word: &str) -> anyhow::Result<String> {
    let request = pb::ObjectRequest { kind: pb::ObjectKind::Network.into(), r#ref: word.to_owned() };
    match daemon.control().get_object(request).await {
        Ok(reply) => Ok(id_text(&reply.into_inner().object.and_then(|object| object.meta).unwrap_or_default().id)),
        Err(status) if status.code() == Code::NotFound => Ok(word.to_owned()),
        Err(status) => Err(status.into()),
    }
}

/// Reads `NAME` or `name=NAME,alias=ALIAS,driver-opt=KEY=VALUE`.
fn attachment(text: &str) -> anyhow::Result<NetworkAttachment> {
    let mut attachment = NetworkAttachment::default();
    let invalid = |problem: &str| usage(format!("failed to use {text:?} as a network: {problem}"));
    if !text.contains('=') {
        return Ok(NetworkAttachment { network: text.to_owned(), ..attachment });
    }
    for field in text.split(',') {
        match field.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
            Some(("name", name)) => name.clone_into(&mut attachment.network),
            Some(("alias", alias)) => attachment.aliases.push(alias.to_owned()),
            Some(("driver-opt", option)) => {
                let (name, value) = option.split_once('=').unwrap_or((option, ""));
                attachment.driver_options.insert(name.to_owned(), value.to_owned());
            }
            Some(("gw-priority", _)) => {
                return Err(invalid(
                    "gw-priority has no effect, because an overlay network has no gateway, and the default route of a \
                     task always leads through its node; omit it",
                ));
            }
            _ => return Err(invalid(&format!("{field:?} is not one of name=, alias= and driver-opt="))),
        }
    }
    if attachment.network.is_empty() { Err(invalid("name= is missing")) } else { Ok(attachment) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_syntax_of_the_network_flag_accepts_several_aliases() {
        let read = attachment("name=back,alias=db,alias=sql").unwrap();
        assert_eq!((read.network.as_str(), read.aliases), ("back", vec!["db".to_owned(), "sql".to_owned()]));
        assert_eq!(attachment("back").unwrap().network, "back");
        assert!(attachment("alias=db").is_err() && attachment("name=back,ip=10.0.0.5").is_err());
    }

    #[test]
    fn overlay_network_rejects_the_gateway_priority_option() {
        let error = attachment("name=back,gw-priority=1").unwrap_err().to_string();
        assert!(error.contains("an overlay network has no gateway"), "{error}");
    }
}
