//! The subcommands of `skep network`.

use std::net::{Ipv4Addr, Ipv6Addr};

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};
use skep_wire::bodies::{ConnectBody, EndpointAddresses, EndpointConfig, NetworkCreated, NetworkResource};

use super::create::NetworkCreateFlags;
use crate::docker::error::status;
use crate::docker::{ApiRequest, DockerClient};
use crate::error::{all, in_turn, message};
use crate::exit::Exit;
use crate::flags::labels::labels as parse_labels;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::{natural_cmp, short_id};
use crate::format::words::labels;
use crate::list::{InspectFlags, ListFlags, NullFields};
use crate::output::{print, print_to_stderr};
use crate::prune::{PruneFlags, prune_networks};

/// Manage networks
#[derive(Debug, Subcommand)]
pub(crate) enum NetworkCommand {
    /// Connect a container to a network
    Connect(NetworkConnectFlags),
    /// Create a network
    Create(Box<NetworkCreateFlags>),
    /// Disconnect a container from a network
    Disconnect(NetworkDisconnectFlags),
    /// Display detailed information on one or more networks
    Inspect(NetworkInspectFlags),
    /// List networks
    #[command(visible_alias = "list")]
    Ls(NetworkListFlags),
    /// Remove all unused networks
    Prune(PruneFlags),
    /// Remove one or more networks
    #[command(visible_alias = "remove")]
    Rm(NetworkRemoveFlags),
}

/// Flags of `network connect`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NetworkConnectFlags {
    /// Add network-scoped alias for the container
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    alias: Vec<String>,
    /// Driver options for the network
    #[arg(long, value_name = "NAME=VALUE")]
    driver_opt: Vec<String>,
    /// The network with the highest priority gets the default route
    #[arg(long, default_value_t = 0, allow_negative_numbers = true, value_name = "NUMBER")]
    gw_priority: i32,
    /// IPv4 address (e.g., 172.20.100.104)
    #[arg(long, value_name = "IP")]
    ip: Option<Ipv4Addr>,
    /// IPv6 address (e.g., 2001:db8::33)
    #[arg(long, value_name = "IP")]
    ip6: Option<Ipv6Addr>,
    /// Add link to another container
    #[arg(long, value_name = "NAME[:ALIAS]")]
    link: Vec<String>,
    /// Name or id of the network
    #[arg(value_name = "NETWORK")]
    network: String,
    /// Name or id of the container
    #[arg(value_name = "CONTAINER")]
    container: String,
}

/// Flags of `network disconnect`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NetworkDisconnectFlags {
    /// Force the container to disconnect from a network
    #[arg(short, long)]
    force: bool,
    /// Name or id of the network
    #[arg(value_name = "NETWORK")]
    network: String,
    /// Name or id of the container
    #[arg(value_name = "CONTAINER")]
    container: String,
}

/// Flags of `network inspect`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NetworkInspectFlags {
    #[command(flatten)]
    inspect: InspectFlags,
    /// Also show the services of an overlay network
    #[arg(short, long)]
    verbose: bool,
    /// Names or ids of networks
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,
}

/// Flags of `network ls`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NetworkListFlags {
    #[command(flatten)]
    list: ListFlags,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
}

/// Flags of `network rm`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NetworkRemoveFlags {
    /// Do not fail if the network does not exist
    #[arg(short, long)]
    force: bool,
    /// Names or ids of networks
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,
}

const SWARM_SCOPE: &str = "swarm";

const FILTERS: [&str; 7] = ["dangling", "driver", "id", "label", "name", "scope", "type"];

const COLUMNS: [Column; 4] = [
    Column { header: "NETWORK ID", field: "ID" },
    Column { header: "NAME", field: "Name" },
    Column { header: "DRIVER", field: "Driver" },
    Column { header: "SCOPE", field: "Scope" },
];

/// Runs a subcommand of `network`.
///
/// # Errors
/// Returns the error of the subcommand.
pub(crate) async fn run(client: &DockerClient, command: NetworkCommand) -> anyhow::Result<Exit> {
    match command {
        NetworkCommand::Connect(flags) => {
            client.call(ApiRequest::post("/networks/{}/connect", &flags.network).json(&flags.body()?)).await?;
        }
        NetworkCommand::Create(flags) => {
            let request = ApiRequest::post("/networks/create", "").json(&flags.body()?);
            print(&format!("{}\n", client.json::<NetworkCreated>(request).await?.id))?;
        }
        NetworkCommand::Disconnect(flags) => {
            let body = json!({"Container": flags.container, "Force": flags.force});
            client.call(ApiRequest::post("/networks/{}/disconnect", &flags.network).json(&body)).await?;
        }
        NetworkCommand::Inspect(flags) => {
            let found = in_turn(flags.networks.iter().map(|name| inspect(client, name, flags.verbose))).await;
            flags.inspect.show(found, NullFields::Keep)?;
        }
        NetworkCommand::Ls(flags) => {
            let mut networks = list(client, &flags.list.filters(&FILTERS)?.to_json()).await?;
            if let Err(error) = client.require_own_machine("list the local networks") {
                networks.retain(|network| network.scope == SWARM_SCOPE);
                print_to_stderr(&format!("WARNING: {}", message(&error)))?;
            }
            flags.list.show(&listing(&networks, flags.no_trunc))?;
        }
        NetworkCommand::Prune(flags) => prune_networks(client, &flags).await?,
        NetworkCommand::Rm(flags) => remove(client, &flags).await?,
    }
    Ok(Exit::Done)
}

impl NetworkConnectFlags {
    fn body(&self) -> anyhow::Result<ConnectBody> {
        let endpoint_config = EndpointConfig {
            ipam_config: EndpointAddresses {
                ipv4_address: self.ip.map(|ip| ip.to_string()).unwrap_or_default(),
                ipv6_address: self.ip6.map(|ip| ip.to_string()).unwrap_or_default(),
                ..EndpointAddresses::default()
            },
            aliases: self.alias.clone(),
            links: self.link.clone(),
            driver_opts: parse_labels(&self.driver_opt)?,
            gw_priority: self.gw_priority,
            ..EndpointConfig::default()
        };
        Ok(ConnectBody { container: self.container.clone(), endpoint_config })
    }
}

/// Returns the daemon's description of a network.
///
/// # Errors
/// If the network does not exist, or is not the swarm's while another manager answers for a context.
pub(crate) async fn inspect(client: &DockerClient, name: &str, is_verbose: bool) -> anyhow::Result<Value> {
    let found = client.json::<Value>(ApiRequest::get("/networks/{}", name).with_flag("verbose", is_verbose)).await;
    let is_local = match &found {
        Ok(network) => network["Scope"] != SWARM_SCOPE,
        Err(error) => status(error) == Some(hyper::StatusCode::NOT_FOUND),
    };
    if is_local {
        client.require_own_machine(&format!("find the network {name}"))?;
    }
    found
}

/// Returns the names of all networks.
///
/// # Errors
/// If the daemon returns an error.
pub(crate) async fn names(client: &DockerClient) -> anyhow::Result<Vec<String>> {
    Ok(list(client, "").await?.into_iter().map(|network| network.name).collect())
}

async fn list(client: &DockerClient, filters: &str) -> anyhow::Result<Vec<NetworkResource>> {
    let mut networks: Vec<NetworkResource> =
        client.json(ApiRequest::get("/networks", "").with_non_empty("filters", filters)).await?;
    networks.sort_by(|a, b| natural_cmp(&a.name, &b.name));
    Ok(networks)
}

/// Returns the table of networks. The field names are the same as in Docker.
fn listing(networks: &[NetworkResource], has_whole_ids: bool) -> Listing {
    let row = |network: &NetworkResource| {
        let fields = json!({
            "ID": if has_whole_ids { network.id.as_str() } else { short_id(&network.id) },
            "Name": network.name,
            "Driver": network.driver,
            "Scope": network.scope,
            "IPv4": network.enable_ipv4.to_string(),
            "IPv6": network.enable_ipv6.to_string(),
            "Internal": network.internal.to_string(),
            "Labels": labels(&network.labels),
            "CreatedAt": network.created.replace('T', " ").replace('Z', " +0000 UTC"),
        });
        Row::new(fields).with_lookup("Label", json!(network.labels))
    };
    Listing { columns: &COLUMNS, rows: networks.iter().map(row).collect(), id_field: "ID" }
}

async fn remove(client: &DockerClient, flags: &NetworkRemoveFlags) -> anyhow::Result<()> {
    let mut errors = Vec::new();
    client.choose_manager().await?;
    for name in &flags.networks {
        let removal = async {
            if client.is_at_other_manager() {
                inspect(client, name, false).await?;
            }
            client.call(ApiRequest::new(Method::DELETE, "/networks/{}", name)).await
        };
        match removal.await {
            Ok(()) => print(&format!("{name}\n"))?,
            Err(error) if flags.force && status(&error) == Some(hyper::StatusCode::NOT_FOUND) => {}
            Err(error) => errors.push(error),
        }
    }
    all(errors)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::table::Format;

    #[test]
    fn network_table_looks_the_same_as_in_docker() {
        let networks =
            r#"[{"Name": "net1", "Id": "fabee1d50799e3d80a1a", "Scope": "local", "Driver": "bridge", "Labels": null}]"#;
        let listing = listing(&serde_json::from_str::<Vec<NetworkResource>>(networks).unwrap(), false);
        let table = "NETWORK ID     NAME      DRIVER    SCOPE\nfabee1d50799   net1      bridge    local\n";
        assert_eq!(listing.render(&Format::Table, false).unwrap(), table);
    }
}
