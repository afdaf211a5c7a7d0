//! Opens the ports of the swarm in ufw and firewalld, or tells the user how to do that.

use std::net::{IpAddr, SocketAddr};

use anyhow::Context;
use futures_util::future::join_all;
use skep_common::firewall::SwarmPorts;
use skep_common::terminal::quote;
use skep_proto::pb;
use skep_proto::pb::followers_client::FollowersClient;

use super::login::{Login, on_machine};
use super::nodes::KnownNode;
use super::swarm::ReachedSwarm;
use crate::error::{all, message, split_results};
use crate::output::print_to_stderr;

/// The ports that the nodes need.
pub(super) struct NeededPorts {
    swarm: SwarmPorts,
    /// Whether the nodes answer the challenge of a wildcard on port 53.
    has_wildcard: bool,
}

/// Returns the ports of the swarm with these new addresses. `listen` is the value of `--listen-addr`.
pub(super) async fn ports(swarm: Option<&ReachedSwarm>, new: Vec<IpAddr>, listen: &str) -> anyhow::Result<NeededPorts> {
    let mut ports = SwarmPorts { nodes: new.into_iter().collect(), ..SwarmPorts::default() };
    let own_port =
        listen.strip_prefix(':').map_or(listen.parse().ok().map(|it: SocketAddr| it.port()), |it| it.parse().ok());
    ports.managers.extend(own_port);
    let Some(swarm) = swarm else { return Ok(NeededPorts { swarm: ports, has_wildcard: false }) };
    for node in &swarm.nodes {
        ports.nodes.extend([&node.ip, &node.data_path_ip].into_iter().filter_map(|ip| ip.parse::<IpAddr>().ok()));
        ports.managers.extend(node.manager.as_ref().and_then(|it| it.parse().ok()).map(|it: SocketAddr| it.port()));
    }
    let cluster = swarm.daemon.control().get_cluster(pb::Empty {}).await?.into_inner().cluster.unwrap_or_default();
    let chosen = u16::try_from(cluster.spec.unwrap_or_default().data_path_port).ok();
    ports.data_path = chosen.filter(|port| *port != 0).unwrap_or(ports.data_path);
    let routes =
        swarm.daemon.routes().list_routes(pb::ListRoutesRequest::default()).await.map(|it| it.into_inner().routes);
    let mut certificates = routes.iter().flatten().flat_map(|entry| &entry.certificates);
    let has_wildcard = certificates.any(|it| it.host.starts_with('*') && it.source() == pb::CertificateSource::Acme);
    let followers = FollowersClient::new(swarm.daemon.channel()).list_followers(pb::ListFollowersRequest {}).await;
    let mut followers = followers.into_iter().flat_map(|reply| reply.into_inner().followers);
    Ok(NeededPorts { swarm: ports, has_wildcard: has_wildcard || followers.any(|it| it.spec().wildcard.is_some()) })
}

/// Returns the rules for the other nodes, and for the visitors of routes.
fn for_ufw(ports: &NeededPorts) -> String {
    format!("{}; ufw allow 80,443/tcp{}", ports.swarm.for_ufw(), if ports.has_wildcard { "; ufw allow 53" } else { "" })
}

fn for_firewalld(ports: &NeededPorts) -> String {
    let line = ports.swarm.for_firewalld();
    if ports.has_wildcard { line.replace("--add-service=https", "--add-service=https --add-service=dns") } else { line }
}

/// Returns the active firewalls of a machine, each with the line that opens the ports.
fn lines(login: &Login, ports: &NeededPorts) -> Vec<(&'static str, String)> {
    let all = [("ufw", for_ufw(ports)), ("firewalld", for_firewalld(ports))];
    all.into_iter().filter(|(program, _)| login.facts.has(program)).collect()
}

async fn open_on(login: &mut Login, ports: &NeededPorts) -> anyhow::Result<()> {
    let lines = lines(login, ports);
    for (program, line) in &lines {
        login
            .run(&format!("open_ports {}", quote(line)))
            .await
            .with_context(|| format!("add the rules to {program}"))?;
        let public = if ports.has_wildcard { "53, 80 and 443" } else { "80 and 443" };
        login.say(format!("{program} admits the nodes, and everybody on the ports {public}"))?;
    }
    if lines.is_empty() { login.say("has no active ufw or firewalld") } else { Ok(()) }
}

/// Opens the ports on the named machines, and on the `earlier` nodes of the swarm. An earlier node that
/// does not answer gets a warning, because a lost machine must not prevent its replacement.
pub(super) async fn open(
    logins: Vec<&mut Login>,
    earlier: Option<(&ReachedSwarm, Vec<&KnownNode>)>,
    ports: &NeededPorts,
) -> anyhow::Result<()> {
    let opened = logins.into_iter().map(|login| async move {
        let result = open_on(login, ports).await;
        result.map_err(|error| on_machine(&login.name, &error))
    });
    all(split_results(join_all(opened).await).1)?;
    let Some((swarm, nodes)) = earlier else { return Ok(()) };
    // The logins take turns, because each can ask a question.
    for node in nodes {
        let opened = async { open_on(&mut swarm.enter(&swarm.machine_of(node)?).await?.0, ports).await };
        if let Err(error) = opened.await {
            let cure = "repeat this command later, because its firewall may block the new nodes";
            print_to_stderr(&format!("WARNING: {}: {}; {cure}", node.name, message(&error)))?;
        }
    }
    Ok(())
}

/// Returns all rules that the nodes need, for the firewalls of these machines, or else for ufw.
pub(super) fn advice(logins: &[&Login], ports: &NeededPorts) -> String {
    let mut found: Vec<_> = logins.iter().flat_map(|login| lines(login, ports)).collect();
    found.sort();
    found.dedup();
    if found.is_empty() {
        found.push(("ufw", for_ufw(ports)));
    }
    let ways =
        found.iter().map(|(program, line)| format!("\nor run this as root on each node with {program}:\n  {line}"));
    format!("to open all ports of the swarm in ufw or firewalld, add --firewall{}", String::from_iter(ways))
}

/// Returns whether a machine has a firewall that `--firewall` can open.
pub(super) fn is_active(login: &Login) -> bool {
    login.facts.has("ufw") || login.facts.has("firewalld")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_53_is_opened_only_for_a_wildcard() {
        for has_wildcard in [false, true] {
            let ports = NeededPorts { swarm: SwarmPorts::default(), has_wildcard };
            assert_eq!(for_ufw(&ports).contains("allow 53"), has_wildcard);
            assert_eq!(for_firewalld(&ports).contains("--add-service=dns"), has_wildcard);
        }
    }
}
