//! The flags of `service` and `swarm update` that set routes and the settings of the edge.

use anyhow::{Context, ensure};
use clap::Args;
use skep_api::edge::access_rules;
use skep_proto::model::ServiceSpec;
use skep_proto::model::route::{ROUTES_LABEL, plain_host};
use skep_proto::pb;

use crate::connect::Daemon;
use crate::error::usage;

/// Reads the values of `--http` or `--http-add`.
pub(crate) fn read_routes(texts: &[String]) -> anyhow::Result<Vec<pb::HttpRoute>> {
    texts
        .iter()
        .map(|text| text.parse::<pb::HttpRoute>().map_err(|error| usage(format!("failed to {error}"))))
        .collect()
}

/// Flags of `service update`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct RouteEdits {
    /// Add a route, or replace the one with this host and path: HOST[:PORT][/PATH][,OPTION=VALUE...]
    #[arg(long, value_name = "ROUTE")]
    http_add: Vec<String>,
    /// Remove a route
    #[arg(long, value_name = "HOST[/PATH]")]
    http_rm: Vec<String>,
}

/// Returns `HOST/PATH` of a route that may also have a port and options.
fn key_in(text: &str) -> String {
    let address = text.split(',').next().unwrap_or_default();
    let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
    plain_host(host.split(':').next().unwrap_or_default()) + path.trim_end_matches('/')
}

impl RouteEdits {
    /// Changes the routes of a spec. An unknown route is an error, because the site would stay open.
    pub(crate) fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        let added = read_routes(&self.http_add)?;
        let mut keys: Vec<String> = self.http_rm.iter().map(|text| key_in(text)).collect();
        for (key, text) in keys.iter().zip(&self.http_rm) {
            let exists = spec.routes.iter().any(|route| route.key() == *key);
            ensure!(
                exists,
                "remove the route {text}: service {} has no such HOST/PATH; see `skep route ls`",
                spec.name
            );
        }
        for old in spec.routes.iter().filter(|old| !keys.contains(&old.key())) {
            let key = old.key();
            let Some(kept) = added.iter().find(|new| new.key() == key).map(access_rules) else { continue };
            ensure!(
                access_rules(old).iter().all(|rule| kept.contains(rule)),
                "replace the route {old}: it would lose a rule for access; repeat its options, or also give --http-rm {key}"
            );
        }
        keys.extend(added.iter().map(pb::HttpRoute::key));
        for route in spec.routes.extract_if(.., |route| keys.contains(&route.key())) {
            ensure!(
                !route.from_label || !spec.labels.contains_key(ROUTES_LABEL),
                "change the route {}: it comes from the label {ROUTES_LABEL}; use --label-add or --label-rm",
                route.key()
            );
        }
        spec.routes.extend(added);
        Ok(())
    }
}

/// Flags of `swarm update`.
#[derive(Args, Clone, Debug, Default, PartialEq)]
pub(crate) struct EdgeFlags {
    /// Ports on which the nodes serve routes (at first 80,443)
    #[arg(long, value_name = "HTTP,HTTPS", value_parser = read_ports)]
    edge_ports: Option<(u16, u16)>,
    /// Serve routes only on nodes that satisfy this constraint; can be repeated; none: on all nodes
    #[arg(long, value_name = "CONSTRAINT|none")]
    edge_constraint: Vec<String>,
    /// Believe the forwarded headers of these addresses or networks; replaces the earlier list
    #[arg(long, value_name = "NETWORK|none", value_delimiter = ',')]
    edge_trusted_proxy: Vec<String>,
    /// Which headers of trusted proxies are believed: client (X-Forwarded-For and -Proto), or all
    #[arg(long, value_name = "HEADERS", value_parser = ["client", "all"])]
    edge_trusted_headers: Option<String>,
    /// Require the PROXY protocol from these addresses or networks; replaces the earlier list
    #[arg(long, value_name = "NETWORK|none", value_delimiter = ',')]
    edge_proxy_sender: Vec<String>,
    /// Whether trusted proxies may use the PROXY protocol; prefer --edge-proxy-sender
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    edge_proxy_protocol: Option<bool>,
}

fn read_ports(text: &str) -> anyhow::Result<(u16, u16)> {
    let port = |text: &str| text.parse::<u16>().ok().filter(|port| *port != 0);
    text.split_once(',')
        .and_then(|(http, https)| port(http).zip(port(https)))
        .context("write two ports, as in 8080,8443")
}

impl EdgeFlags {
    /// Stores the settings. Returns to the earlier ones if a route fails that has worked with them.
    pub(crate) async fn send(&self, daemon: &Daemon) -> anyhow::Result<()> {
        if *self == Self::default() {
            return Ok(());
        }
        let earlier = daemon.routes().get_edge_settings(pb::GetEdgeSettingsRequest {}).await?.into_inner();
        let failed_before = failed_routes(daemon).await?;
        daemon.routes().set_edge_settings(self.edit(earlier.clone())).await?;
        if self.edge_proxy_protocol == Some(true) {
            crate::output::print_to_stderr(
                "WARNING: a visitor can choose its address wherever a trusted proxy omits the PROXY header; require \
                 the header with --edge-proxy-sender",
            )?;
        }
        let failed = failed_routes(daemon).await?;
        if let Some(entry) = failed.iter().find(|entry| failed_before.iter().all(|old| old.route != entry.route)) {
            daemon.routes().set_edge_settings(earlier).await?;
            failed_routes(daemon).await?;
            anyhow::bail!("change the settings of the edge, so the earlier ones stay: {}", entry.message);
        }
        match failed.first() {
            Some(entry) => {
                crate::output::print_to_stderr(&format!("WARNING: {} still fails: {}", entry.url, entry.message))
            }
            None => Ok(()),
        }
    }

    fn edit(&self, mut settings: pb::EdgeSettings) -> pb::EdgeSettings {
        if let Some((http, https)) = self.edge_ports {
            settings.http_port = http.into();
            settings.https_port = https.into();
        }
        let lists = [
            (&mut settings.constraints, &self.edge_constraint),
            (&mut settings.trusted_proxies, &self.edge_trusted_proxy),
            (&mut settings.proxy_senders.get_or_insert_default().networks, &self.edge_proxy_sender),
        ];
        for (stored, given) in lists.into_iter().filter(|(_, given)| !given.is_empty()) {
            *stored = given.iter().filter(|text| *text != "none").cloned().collect();
        }
        settings.proxy_protocol = self.edge_proxy_protocol.unwrap_or(settings.proxy_protocol);
        let headers = self.edge_trusted_headers.as_deref();
        settings.only_client_headers = headers.map(|word| word == "client").or(settings.only_client_headers);
        settings
    }
}

/// Waits until the nodes have the current settings, and returns the routes that fail with them.
async fn failed_routes(daemon: &Daemon) -> anyhow::Result<Vec<pb::RouteEntry>> {
    let request = pb::ListRoutesRequest { awaits_nodes: true, ..Default::default() };
    let mut routes = daemon.routes().list_routes(request).await?.into_inner().routes;
    routes.retain(|entry| entry.state() == pb::RouteState::Failed);
    Ok(routes)
}
