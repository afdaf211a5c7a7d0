//! Asks ufw and firewalld whether they let clients reach the edge, and other nodes the daemon. Unlike
//! published ports, these sockets pass the chain INPUT.
//!
//! A rule for a port counts even if it admits only some clients, because the operator has chosen them.

use std::process::{Command, Stdio};

use skep_proto::model::route::PEER_PORT;

/// The interface on which the edges of other nodes call.
const PEER_INTERFACE: &str = "skep0-in";

/// The ports at which other nodes call in every swarm.
const NODE_PORTS: [(u16, &str); 3] = [(2377, "tcp"), (7946, "tcp"), (4789, "udp")];

/// The rules of this machine as their programs print them. A text is empty without its program.
#[derive(Debug, Default)]
pub struct FirewallRules {
    ufw: String,
    firewalld: String,
}

impl FirewallRules {
    /// Runs the programs, which blocks for up to twenty seconds.
    #[must_use]
    pub fn read() -> Self {
        let ask = |words: &[&str]| {
            let output = Command::new("timeout")
                .arg("10")
                .args(words)
                .env("LC_ALL", "C")
                .env("LANGUAGE", "C")
                .stdin(Stdio::null())
                .output();
            output
                .ok()
                .filter(|it| it.status.success())
                .map(|it| String::from_utf8_lossy(&it.stdout).into_owned())
                .unwrap_or_default()
        };
        Self { ufw: ask(&["ufw", "status", "verbose"]), firewalld: ask(&["firewall-cmd", "--list-all-zones"]) }
    }

    /// Returns the reason and the cure if no rule opens a TCP port of the edge.
    #[must_use]
    pub fn obstacle(&self, port: u16) -> Option<String> {
        let (program, cure) = match (self.ufw_admits(port), port) {
            (false, PEER_PORT) => ("ufw", peer_rule()),
            (false, _) => ("ufw", format!("ufw allow {port}/tcp")),
            // The daemon itself adds the interface of the edges to the zone `trusted`.
            _ if port == PEER_PORT || self.firewalld_admits(port) => return None,
            _ => ("firewalld", format!("firewall-cmd --permanent --add-port={port}/tcp && firewall-cmd --reload")),
        };
        Some(format!("{program} has no rule that opens the port {port}/tcp; run `{cure}`"))
    }

    /// Returns the reason and the cure if no rule opens a port of the swarm, for any client or interface.
    #[must_use]
    pub fn node_obstacle(&self) -> Option<String> {
        let closed = |admits: &dyn Fn(u16, &str) -> bool| {
            let ports = NODE_PORTS.into_iter().filter(|&(port, protocol)| !admits(port, protocol));
            Vec::from_iter(ports.map(|(port, protocol)| format!("{port}/{protocol}"))).join(", ")
        };
        let ufw = ("ufw", closed(&|port, protocol| self.ufw_admits_nodes(port, protocol)));
        let firewalld = ("firewalld", closed(&|port, protocol| self.firewalld_admits_nodes(port, protocol)));
        let (program, ports) = [ufw, firewalld].into_iter().find(|(_, ports)| !ports.is_empty())?;
        Some(format!(
            "{program} has no rule that opens {ports}; allow 2377/tcp, 7946-7949/tcp and 4789-4790/udp between the nodes"
        ))
    }

    /// Returns whether ufw drops what comes out of the tunnel. It lets the test packets pass all the same.
    pub(super) fn closes_tunnel(&self) -> bool {
        let is_closed = ["deny", "reject"].iter().any(|it| self.ufw.contains(&format!("Default: {it} (incoming)")));
        is_closed && !self.ufw.contains("on skep0-wg")
    }

    fn ufw_admits_nodes(&self, port: u16, protocol: &str) -> bool {
        let targets =
            self.ufw.lines().filter_map(|line| line.split_once("ALLOW IN").or_else(|| line.split_once("LIMIT IN")));
        let opens = |to: &str| to.starts_with("Anywhere") || to.split(' ').any(|word| has_port(word, port, protocol));
        let mut outer = targets.map(|(to, _)| to).filter(|to| !to.contains(" on skep"));
        !self.ufw.contains("Status: active") || self.ufw.contains("allow (incoming)") || outer.any(opens)
    }

    fn firewalld_admits_nodes(&self, port: u16, protocol: &str) -> bool {
        let has_nodes = |zone: &&str| {
            let members =
                zone.lines().filter_map(|line| line.split_once("interfaces:").or_else(|| line.split_once("sources:")));
            let is_outer = |name: &str| !["skep", "docker", "virbr"].iter().any(|start| name.starts_with(start));
            zone.contains("(default") || members.flat_map(|(_, names)| names.split_whitespace()).any(is_outer)
        };
        let opens = |word: &str| has_port(word, port, protocol) || ["ACCEPT", "docker-swarm"].contains(&word);
        let text = self.firewalld.replace("\n\t\n", "\n\n");
        let zones: Vec<&str> = text.split("\n\n").filter(has_nodes).collect();
        zones.is_empty() || zones.iter().any(|zone| zone.split([' ', '\n', '"']).any(opens))
    }

    fn ufw_admits(&self, port: u16) -> bool {
        let mut rules =
            self.ufw.lines().filter_map(|line| line.split_once("ALLOW IN").or_else(|| line.split_once("LIMIT IN")));
        let opens = |(to, from): (&str, &str)| {
            let is_on_its_way = if port == PEER_PORT { to.contains(PEER_INTERFACE) } else { !to.contains(" on skep") };
            let is_for_all = to.starts_with("Anywhere") && from.trim_start().starts_with("Anywhere");
            (is_for_all && is_on_its_way) || to.split(' ').any(|word| has_port(word, port, "tcp"))
        };
        !self.ufw.contains("Status: active") || self.ufw.contains("allow (incoming)") || rules.any(opens)
    }

    fn firewalld_admits(&self, port: u16) -> bool {
        let opens = |word: &str| {
            has_port(word, port, "tcp") || matches!((word, port), ("http", 80) | ("https", 443) | ("ACCEPT", _))
        };
        let is_for_clients = |zone: &&str| {
            let head = zone.trim_start().lines().next().unwrap_or_default();
            let is_inner = ["trusted ", "docker ", "libvirt "].iter().any(|name| head.starts_with(name));
            head.contains("(default") || (head.contains("active)") && !is_inner)
        };
        let text = self.firewalld.replace("\n\t\n", "\n\n");
        let zones: Vec<&str> = text.split("\n\n").filter(is_for_clients).collect();
        zones.is_empty() || zones.iter().any(|zone| zone.split([' ', '\n', '"']).any(opens))
    }
}

/// Returns the command with which ufw admits the edges of other nodes.
#[must_use]
pub fn peer_rule() -> String {
    format!("ufw allow in on {PEER_INTERFACE} to any port {PEER_PORT} proto tcp")
}

/// Returns whether a word such as `80`, `80,443/tcp` or `1:1024/tcp` includes a port.
fn has_port(word: &str, port: u16, protocol: &str) -> bool {
    let (ports, named) = word.split_once('/').unwrap_or((word, protocol));
    named == protocol
        && ports.split(',').any(|part| {
            let (first, last) = part.split_once([':', '-']).unwrap_or((part, part));
            first.parse::<u16>().is_ok_and(|first| first <= port) && last.parse::<u16>().is_ok_and(|last| port <= last)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunnel_needs_its_own_rule_in_ufw() {
        let active = "Status: active\nDefault: deny (incoming), allow (outgoing)\n4789:4790/udp ALLOW IN Anywhere\n";
        let opened = format!("{active}Anywhere on skep0-wg ALLOW IN Anywhere\n");
        let closes = |ufw: &str| FirewallRules { ufw: ufw.to_owned(), ..Default::default() }.closes_tunnel();
        assert_eq!(["Status: inactive\n", active, &opened].map(closes), [false, true, false]);
    }

    fn closed(rules: &FirewallRules) -> Vec<u16> {
        [80, 443, PEER_PORT].into_iter().filter(|port| rules.obstacle(*port).is_some()).collect()
    }

    #[test]
    fn ufw_closes_the_ports_without_a_rule() {
        for (default, rule, expected) in [
            ("allow", "", &[][..]),
            ("deny", "80,443/tcp (Nginx Full)    ALLOW IN    Anywhere", &[PEER_PORT]),
            ("deny", "80,443/udp                 ALLOW IN    Anywhere", &[80, 443, PEER_PORT]),
            ("deny", "80                         DENY IN     Anywhere", &[80, 443, PEER_PORT]),
            ("deny", "Anywhere on skep0-wg       ALLOW IN    Anywhere", &[80, 443, PEER_PORT]),
            ("deny", "Anywhere on skep0-in       ALLOW IN    Anywhere", &[80, 443]),
            ("reject", "400:3000/tcp             LIMIT IN    Anywhere", &[80]),
        ] {
            let ufw = format!("Status: active\nDefault: {default} (incoming), allow (outgoing)\n\n{rule}\n");
            assert_eq!(closed(&FirewallRules { ufw, ..Default::default() }), expected, "{rule}");
        }
    }

    #[test]
    fn ports_of_the_swarm_are_open_with_a_rule_for_any_client() {
        let ufw = |rule| FirewallRules { ufw: format!("Status: active\n\n{rule}\n"), ..Default::default() };
        let firewalld = |text| FirewallRules { firewalld: format!("public (default)\n{text}\n"), ..Default::default() };
        for (rules, expected) in [
            (FirewallRules::default(), None),
            (ufw("22/tcp ALLOW IN Anywhere"), Some("opens 2377/tcp, 7946/tcp, 4789/udp;")),
            (ufw("2377,4789,7946:7949/tcp ALLOW IN 10.0.0.0/24"), Some("opens 4789/udp;")),
            (ufw("Anywhere ALLOW IN 10.0.0.0/24"), None),
            (ufw("Anywhere on skep0-wg ALLOW IN Anywhere"), Some("ufw has no rule")),
            (firewalld("  ports: 2377/tcp 7946-7949/tcp 4789-4790/udp"), None),
            (firewalld("\ntrusted (active)\n  target: ACCEPT\n  sources: 10.0.0.0/24"), None),
            (firewalld("\ntrusted (active)\n  target: ACCEPT\n  interfaces: skep0-in"), Some("firewalld has no rule")),
        ] {
            let found = rules.node_obstacle();
            assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{expected:?}");
        }
    }

    #[test]
    fn firewalld_closes_the_ports_that_no_active_zone_opens() {
        for (rule, expected) in
            [("services: ssh", &[80, 443][..]), ("services: http", &[443]), ("ports: 1-999/tcp", &[])]
        {
            let firewalld =
                format!("home\n  services: https\n\npublic (active)\n  {rule}\n\ntrusted (active)\n  target: ACCEPT\n");
            assert_eq!(closed(&FirewallRules { firewalld, ..Default::default() }), expected, "{rule}");
        }
    }
}
