//! Generates the text of `/etc/hosts` and `/etc/resolv.conf` for a container.

use std::net::{IpAddr, Ipv4Addr};

use skep_network::dns::{DNS_ADDRESS, listed_servers};
use skep_network::{Endpoint, GATEWAY_NETWORK};

use super::ContainerSpec;

/// Returns the text of `/etc/hosts` for a container: the loopback names, the extra hosts from the
/// spec, and the container's own name.
#[must_use]
pub fn hosts(hostname: &str, addresses: &[IpAddr], spec: &ContainerSpec) -> String {
    let loopback = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::\tip6-localnet\nff00::\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n";
    let own = if addresses.is_empty() { &[IpAddr::V4(Ipv4Addr::LOCALHOST)] } else { addresses };
    inherited_hosts(loopback, spec) + &own_lines(hostname, own.iter().copied(), spec)
}

/// Returns the lines of `/etc/hosts` that map the container's own name to `addresses`.
pub(crate) fn own_lines(hostname: &str, addresses: impl Iterator<Item = IpAddr>, spec: &ContainerSpec) -> String {
    let names = own_names(hostname, &spec.domainname);
    addresses.map(|address| format!("{address}\t{names}\n")).collect()
}

/// Returns the endpoint addresses to list in `/etc/hosts`. Skips addresses that other containers
/// cannot reach: all addresses on the gateway network, and IPv6 addresses on the default network.
pub(crate) fn named_addresses(endpoint: &Endpoint) -> impl Iterator<Item = IpAddr> {
    let (network, has_names) = (endpoint.network(), endpoint.network().has_names());
    endpoint.addresses().filter(move |address| has_names || (network.id != GATEWAY_NETWORK && address.is_ipv4()))
}

/// Removes the lines with the addresses of `endpoint` from the content of an `/etc/hosts` file.
#[must_use]
pub(crate) fn without_addresses(text: &str, endpoint: &Endpoint) -> String {
    let is_kept = |line: &&str| {
        let first = line.split_whitespace().next().and_then(|word| word.parse().ok());
        endpoint.addresses().all(|address| Some(address) != first)
    };
    text.split_inclusive('\n').filter(is_kept).collect()
}

/// Returns the text of `/etc/resolv.conf` for a container that uses the daemon's name server.
/// `machine` is the content of the host's `resolv.conf`. By default, the result contains the option
/// `ndots:0`. With this option, programs first look up a short name as it is, and only then try the
/// search domains. *Source:* Docker.
#[must_use]
pub(crate) fn resolv_conf_with_names(spec: &ContainerSpec, machine: &str) -> String {
    let spec = ContainerSpec {
        dns: vec![DNS_ADDRESS.to_string()],
        dns_search: spec.dns_search.clone(),
        dns_options: spec.dns_options.clone(),
        ..ContainerSpec::default()
    };
    let text = inherited_resolv_conf(&spec, machine);
    if spec.dns_options.iter().any(|option| option.starts_with("ndots:")) { text } else { text + "options ndots:0\n" }
}

/// Returns the text of `/etc/resolv.conf` for a container on the default network. The daemon's name
/// server comes first. The machine's servers follow, so the container can still resolve names while
/// the daemon is down. If the spec lists servers, only those are used, as in Docker. See
/// [`resolv_conf`] for the `machine` parameter.
#[must_use]
pub(crate) fn resolv_conf_with_fallback(spec: &ContainerSpec, machine: [&str; 2]) -> String {
    let text = resolv_conf(spec, machine);
    if spec.dns.is_empty() { format!("nameserver {DNS_ADDRESS}\n{text}") } else { text }
}

/// Returns whether the machine has a name server to which the daemon can forward queries. `own` is
/// the host's `/etc/resolv.conf`, and `upstream` is the server list of systemd-resolved. The
/// callback `is_listening` checks whether a server runs on a loopback address.
#[must_use]
pub(crate) fn has_name_server([own, upstream]: [&str; 2], is_listening: impl Fn(IpAddr) -> bool) -> bool {
    const SYSTEMD_RESOLVED: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));
    let works = |server: IpAddr| match server {
        SYSTEMD_RESOLVED if !upstream.is_empty() => name_servers(upstream).next().is_some(),
        _ => !server.is_loopback() || is_listening(server),
    };
    let mut servers = listed_servers(own).map(|server| server.ip()).peekable();
    // If the file lists no servers, the default is localhost. *Source:* resolv.conf(5).
    if servers.peek().is_none() { works(Ipv4Addr::LOCALHOST.into()) } else { servers.any(works) }
}

/// Returns the text of `/etc/hosts` for a container that shares the network of the machine or of
/// another container. `text` is the `/etc/hosts` of that machine or container.
#[must_use]
pub(crate) fn inherited_hosts(text: &str, spec: &ContainerSpec) -> String {
    let mut text = text.to_owned();
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    for line in &spec.hosts {
        text.push_str(line.trim());
        text.push('\n');
    }
    text
}

/// Returns the container's own host names. If the full name contains a dot, such as `web.lan`, the
/// part before the first dot is added as an alias. *Source:* Docker.
fn own_names(hostname: &str, domainname: &str) -> String {
    let full = if domainname.is_empty() { hostname.to_owned() } else { format!("{hostname}.{domainname}") };
    match full.split_once('.') {
        Some((first, _)) => format!("{full} {first}"),
        None => full,
    }
}

/// Returns the text of `/etc/resolv.conf` for a container with its own network. `machine` holds the
/// contents of two host files: `/etc/resolv.conf`, and the upstream server list of
/// systemd-resolved.
///
/// Name servers, search domains and options in the spec override those in the host files. By
/// default, the name servers come from the first host file that lists a server that containers can
/// reach.
#[must_use]
pub fn resolv_conf(spec: &ContainerSpec, machine: [&str; 2]) -> String {
    let source = machine.into_iter().find(|text| reachable(text).next().is_some());
    let source = if spec.dns.is_empty() { source.unwrap_or(machine[0]) } else { machine[0] };
    with_settings(spec, source, reachable(source))
}

/// Returns the text of `/etc/resolv.conf` for a container that shares the network of the machine or
/// of another container. `text` is the `/etc/resolv.conf` of that machine or container. All its
/// servers are reachable, because the network is the same.
#[must_use]
pub(crate) fn inherited_resolv_conf(spec: &ContainerSpec, text: &str) -> String {
    with_settings(spec, text, name_servers(text))
}

fn with_settings<'a>(spec: &ContainerSpec, source: &str, servers: impl Iterator<Item = &'a str>) -> String {
    let servers: Vec<&str> =
        if spec.dns.is_empty() { servers.collect() } else { spec.dns.iter().map(String::as_str).collect() };
    let is_kept = |line: &&str| match line.split_whitespace().next() {
        Some("search" | "domain") => spec.dns_search.is_empty(),
        Some("options") => spec.dns_options.is_empty(),
        Some("sortlist") => true,
        _ => false,
    };
    let mut lines: Vec<String> = servers.iter().map(|server| format!("nameserver {server}")).collect();
    lines.extend(source.lines().filter(is_kept).map(str::to_owned));
    if !spec.dns_search.is_empty() && spec.dns_search != ["."] {
        lines.push(format!("search {}", spec.dns_search.join(" ")));
    }
    if !spec.dns_options.is_empty() {
        lines.push(format!("options {}", spec.dns_options.join(" ")));
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

/// Returns the name servers in the text of a `resolv.conf` file.
fn name_servers(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next())
}

/// Returns the name servers in a `resolv.conf` file that a container can reach. Skips IPv6
/// addresses, because not every container has IPv6. Skips loopback addresses, because they would
/// point to the container itself. *Source:* Docker.
fn reachable(text: &str) -> impl Iterator<Item = &str> {
    let servers = name_servers(text).filter_map(|server| Some((server, server.parse::<Ipv4Addr>().ok()?)));
    servers.filter(|(_, address)| !address.is_loopback() && !address.is_unspecified()).map(|(text, _)| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn with_server(server: &str) -> ContainerSpec {
        ContainerSpec { dns: own(&[server]), ..ContainerSpec::default() }
    }

    #[test]
    fn hosts_file_contains_the_containers_own_name() {
        let spec = ContainerSpec { hosts: own(&["10.0.0.9 db"]), ..ContainerSpec::default() };
        let address = &[IpAddr::from([10, 0, 0, 2])];
        assert!(hosts("web", address, &spec).ends_with("10.0.0.9 db\n10.0.0.2\tweb\n"));
        assert!(hosts("web.lan", address, &spec).ends_with("10.0.0.2\tweb.lan web\n"));
        let spec = ContainerSpec { domainname: "lan".to_owned(), ..spec };
        assert!(hosts("web", &[], &spec).ends_with("127.0.0.1\tweb.lan web\n"));
    }

    #[test]
    fn extra_hosts_are_added_to_an_inherited_hosts_file() {
        let spec = ContainerSpec { hosts: own(&[" 10.0.0.9 db "]), ..ContainerSpec::default() };
        assert_eq!(inherited_hosts("127.0.0.1 localhost", &spec), "127.0.0.1 localhost\n10.0.0.9 db\n");
        assert_eq!(inherited_hosts("", &ContainerSpec::default()), "");
    }

    #[test]
    fn containers_get_only_reachable_name_servers() {
        let machine = "# told by DHCP\nsearch lan\nnameserver 127.0.0.53\nnameserver 10.1.1.1\nnameserver ::1\nnameserver fe80::1%eth0\n";
        assert_eq!(resolv_conf(&ContainerSpec::default(), [machine, ""]), "nameserver 10.1.1.1\nsearch lan\n");
        assert_eq!(resolv_conf(&with_server("9.9.9.9"), [machine, ""]), "nameserver 9.9.9.9\nsearch lan\n");
    }

    #[test]
    fn resolv_conf_lists_only_the_embedded_dns_server() {
        let machine = "nameserver 10.1.1.1\nsearch lan\n";
        let text = resolv_conf_with_names(&with_server("9.9.9.9"), machine);
        assert_eq!(text, "nameserver 127.0.0.11\nsearch lan\noptions ndots:0\n");
        let spec = ContainerSpec { dns_options: own(&["ndots:2"]), ..ContainerSpec::default() };
        assert_eq!(resolv_conf_with_names(&spec, ""), "nameserver 127.0.0.11\noptions ndots:2\n");
    }

    #[test]
    fn default_network_falls_back_to_the_dns_servers_of_the_host() {
        let (plain, machine) = (ContainerSpec::default(), "nameserver 10.1.1.1\nsearch lan\n");
        assert_eq!(resolv_conf_with_fallback(&plain, [machine, ""]), format!("nameserver 127.0.0.11\n{machine}"));
        assert_eq!(resolv_conf_with_fallback(&plain, ["nameserver 127.0.0.1\n", ""]), "nameserver 127.0.0.11\n");
        let chosen = resolv_conf_with_fallback(&with_server("9.9.9.9"), [machine, ""]);
        assert_eq!(chosen, "nameserver 9.9.9.9\nsearch lan\n");
    }

    #[test]
    fn local_resolver_is_ignored_if_it_cannot_answer() {
        let stub = "nameserver 127.0.0.53\n";
        let cases = [
            (["nameserver 2001:db8::1\n", ""], false, true),
            (["nameserver fe80::1%eth0\n", ""], false, true),
            ([stub, "nameserver 10.9.9.9\n"], true, true),
            ([stub, "# No DNS servers known.\n"], true, false),
            ([stub, ""], false, false),
            (["nameserver 127.0.0.1\n", ""], true, true),
            (["", ""], true, true),
            (["", ""], false, false),
        ];
        for (machine, is_listening, expected) in cases {
            assert_eq!(has_name_server(machine, |_| is_listening), expected, "{machine:?}, {is_listening}");
        }
    }

    #[test]
    fn local_resolver_is_replaced_by_its_upstream_servers() {
        let stub = "nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch lan\n";
        let upstream = "nameserver 10.9.9.9\nnameserver 2001:db8::1\nsearch up.lan\n";
        let plain = ContainerSpec::default();
        assert_eq!(resolv_conf(&plain, [stub, upstream]), "nameserver 10.9.9.9\nsearch up.lan\n");
        assert_eq!(resolv_conf(&plain, [stub, ""]), "options edns0 trust-ad\nsearch lan\n");
        assert_eq!(
            resolv_conf(&with_server("1.1.1.1"), [stub, upstream]),
            "nameserver 1.1.1.1\noptions edns0 trust-ad\nsearch lan\n"
        );
        assert_eq!(
            inherited_resolv_conf(&plain, stub),
            "nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch lan\n",
            "the container can reach the local resolver"
        );
    }

    #[test]
    fn dns_settings_in_the_spec_override_the_settings_of_the_host() {
        let machine = "nameserver 10.1.1.1\ndomain old\nsearch lan\noptions ndots:5\nsortlist 10.0.0.0\n";
        let with = |search: &[&str], options: &[&str]| {
            let spec = ContainerSpec { dns_search: own(search), dns_options: own(options), ..ContainerSpec::default() };
            resolv_conf(&spec, [machine, ""])
        };
        assert_eq!(
            with(&["a.lan", "b.lan"], &["ndots:1", "rotate"]),
            "nameserver 10.1.1.1\nsortlist 10.0.0.0\nsearch a.lan b.lan\noptions ndots:1 rotate\n"
        );
        assert_eq!(with(&["."], &[]), "nameserver 10.1.1.1\noptions ndots:5\nsortlist 10.0.0.0\n");
    }
}
