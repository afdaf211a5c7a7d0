//! Reads the name servers of the machine. *Source:* resolv.conf(5).

use std::net::{IpAddr, SocketAddr, SocketAddrV6};

use nix::net::if_::if_nametoindex;

use super::server::DNS_PORT;

/// The machine's own file, and the list of upstream servers of systemd-resolved.
const FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// Returns the name servers in the text of a `resolv.conf`. An IPv6 address can name an interface,
/// as in `fe80::1%eth0`.
pub fn listed_servers(text: &str) -> impl Iterator<Item = SocketAddr> {
    text.lines().filter_map(|line| parse_server(line.strip_prefix("nameserver")?.split_whitespace().next()?))
}

fn parse_server(word: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = word.split_once('%') else {
        return Some(SocketAddr::new(word.parse().ok()?, DNS_PORT));
    };
    let index = if_nametoindex(interface).ok().or_else(|| interface.parse().ok()).unwrap_or(0);
    Some(SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, index).into())
}

/// Returns the addresses of all name servers that the machine uses.
pub(crate) fn machine_name_servers() -> Vec<IpAddr> {
    let texts = FILES.map(|path| std::fs::read_to_string(path).unwrap_or_default());
    texts.iter().flat_map(|text| listed_servers(text)).map(|server| server.ip()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_name_server_keeps_its_interface() {
        let text = "nameserver fe80::1%lo\nnameserver fe80::2%7 # a comment\nnameserver x\nnameserver\t10.0.0.1\n";
        let found: Vec<String> = listed_servers(text).map(|server| server.to_string()).collect();
        assert_eq!(found, ["[fe80::1%1]:53", "[fe80::2%7]:53", "10.0.0.1:53"]);
    }
}
