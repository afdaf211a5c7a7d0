//! Asks ufw and firewalld whether they let clients reach the edge. Unlike published ports, its
//! sockets pass the chain INPUT.
//!
//! A rule for a port counts even if it admits only some clients, because the operator has chosen them.

use std::process::{Command, Stdio};

use skep_proto::model::route::PEER_PORT;

/// The interface on which the edges of other nodes call.
const PEER_INTERFACE: &str = "skep0-in";

/// The rules of this machine as their programs print them. A text is empty without its program.
#[derive(Default)]
pub(crate) struct FirewallRules {
    ufw: String,
    firewalld: String,
}

impl FirewallRules {
    /// Runs the programs, which blocks for up to twenty seconds.
    pub(crate) fn read() -> Self {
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
    pub(crate) fn obstacle(&self, port: u16) -> Option<String> {
        let (program, cure) = match (self.ufw_admits(port), port) {
            (false, PEER_PORT) => ("ufw", peer_rule()),
            (false, _) => ("ufw", format!("ufw allow {port}/tcp")),
            // The daemon itself adds the interface of the edges to the zone `trusted`.
            _ if port == PEER_PORT || self.firewalld_admits(port) => return None,
            _ => ("firewalld", format!("firewall-cmd --permanent --add-port={port}/tcp && firewall-cmd --reload")),
        };
        Some(format!("{program} has no rule that opens the port {port}/tcp; run `{cure}`"))
    }

    fn ufw_admits(&self, port: u16) -> bool {
        let mut rules =
            self.ufw.lines().filter_map(|line| line.split_once("ALLOW IN").or_else(|| line.split_once("LIMIT IN")));
        let opens = |(to, from): (&str, &str)| {
            let is_on_its_way = if port == PEER_PORT { to.contains(PEER_INTERFACE) } else { !to.contains(" on skep") };
            let is_for_all = to.starts_with("Anywhere") && from.trim_start().starts_with("Anywhere");
            (is_for_all && is_on_its_way) || to.split(' ').any(|word| has_port(word, port))
        };
        !self.ufw.contains("Status: active") || self.ufw.contains("allow (incoming)") || rules.any(opens)
    }

    fn firewalld_admits(&self, port: u16) -> bool {
        let opens =
            |word: &str| has_port(word, port) || matches!((word, port), ("http", 80) | ("https", 443) | ("ACCEPT", _));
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
pub(crate) fn peer_rule() -> String {
    format!("ufw allow in on {PEER_INTERFACE} to any port {PEER_PORT} proto tcp")
}

/// Returns whether a word such as `80`, `80,443/tcp` or `1:1024/tcp` includes a TCP port.
fn has_port(word: &str, port: u16) -> bool {
    !word.ends_with("/udp")
        && word.trim_end_matches("/tcp").split(',').any(|part| {
            let (first, last) = part.split_once([':', '-']).unwrap_or((part, part));
            first.parse::<u16>().is_ok_and(|first| first <= port) && last.parse::<u16>().is_ok_and(|last| port <= last)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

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
