//! Finds the true client of a request, and tells the task about it.

use std::net::{IpAddr, SocketAddr};

use http::header::HOST;
use http::{HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;

use crate::upstream::{RequestHead, list_items};
use crate::{EdgeConfig, EdgeOptions};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
pub(super) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

#[derive(Default)]
pub(super) struct NetworkList(Vec<IpNet>);

impl NetworkList {
    pub(super) fn parse(texts: &[String]) -> Result<Self, String> {
        let parse = |text: &String| {
            let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
            network.map_err(|_| format!("{text:?} is neither an address nor a network"))
        };
        texts.iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address))
    }
}

/// Whether a connection begins with a PROXY header.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProxyDuty {
    Never,
    Optional,
    Required,
}

/// The proxies in front of the edge.
#[derive(Default)]
pub(super) struct FrontProxies {
    /// They write forwarded headers.
    pub(super) trusted: NetworkList,
    /// They must send a PROXY header.
    senders: NetworkList,
    may_trusted_send: bool,
    only_client_headers: bool,
}

impl FrontProxies {
    pub(super) fn new(config: &EdgeConfig, options: &EdgeOptions) -> Result<Self, String> {
        Ok(Self {
            trusted: NetworkList::parse(&config.trusted_proxies)?,
            senders: NetworkList::parse(&options.proxy_senders)?,
            may_trusted_send: config.proxy_protocol,
            only_client_headers: options.only_client_headers,
        })
    }

    pub(super) fn duty_of(&self, address: IpAddr) -> ProxyDuty {
        if self.senders.contains(address) {
            ProxyDuty::Required
        } else if self.may_trusted_send && self.trusted.contains(address) {
            ProxyDuty::Optional
        } else {
            ProxyDuty::Never
        }
    }
}

/// The other end of a connection.
pub(crate) struct ClientSocket {
    pub(super) address: IpAddr,
    /// The proxy that had to name `address` in a PROXY header.
    sender: Option<IpAddr>,
    text: HeaderValue,
    has_tls: bool,
}

impl ClientSocket {
    pub(crate) fn new(address: IpAddr, sender: Option<IpAddr>, has_tls: bool) -> Self {
        Self { address, sender, text: address_list(&[address]), has_tls }
    }
}

fn address_list(addresses: &[IpAddr]) -> HeaderValue {
    let texts: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
    HeaderValue::try_from(texts.join(", ")).expect("addresses are valid in a header")
}

/// The sender of a request.
pub(super) struct RequestOrigin {
    pub(super) address: IpAddr,
    pub(super) is_https: bool,
    /// Whether the request came through a trusted proxy.
    pub(super) is_proxied: bool,
    /// Whether the task gets the forwarded headers that the edge does not need itself.
    keeps_claims: bool,
    real_ip: HeaderValue,
    /// The client, followed by the trusted proxies.
    chain: HeaderValue,
}

impl RequestOrigin {
    pub(super) fn new(socket: &ClientSocket, headers: &HeaderMap, proxies: &FrontProxies) -> Self {
        let trusted = &proxies.trusted;
        let mut address = socket.address;
        if !trusted.contains(address) && !socket.sender.is_some_and(|sender| trusted.contains(sender)) {
            let text = &socket.text;
            return Self {
                address,
                is_https: socket.has_tls,
                is_proxied: false,
                keeps_claims: false,
                real_ip: text.clone(),
                chain: text.clone(),
            };
        }
        // Each proxy appends its client. The items before the first untrusted one may be forged.
        let mut chain = vec![address];
        for item in list_items(headers, FORWARDED_FOR).rev() {
            let earlier = item.parse().or_else(|_| item.parse().map(|it: SocketAddr| it.ip()));
            let Some(earlier) = earlier.ok().filter(|_| trusted.contains(address)) else { break };
            address = earlier.to_canonical();
            chain.push(address);
        }
        chain.reverse();
        let is_secure = |scheme: &str| scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("wss");
        let is_https = list_items(headers, FORWARDED_PROTO).next().map_or(socket.has_tls, is_secure);
        let keeps_claims = !proxies.only_client_headers;
        Self {
            address,
            is_https,
            is_proxied: true,
            keeps_claims,
            real_ip: address_list(&[address]),
            chain: address_list(&chain),
        }
    }

    /// Replaces the client's claims with the truth.
    pub(super) fn set_headers(&self, head: &mut RequestHead) {
        let headers = &mut head.headers;
        // CGI turns the header `Proxy` into the variable `HTTP_PROXY`.
        remove_headers(headers, |name, is_exact| {
            let is_claim = name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip" | "proxy");
            is_claim && !(self.keeps_claims && is_exact && name != "proxy")
        });
        let (scheme, default_port) = if self.is_https { ("https", "443") } else { ("http", "80") };
        let port = head.authority.port_u16().map_or(HeaderValue::from_static(default_port), HeaderValue::from);
        headers.reserve(5);
        headers.insert(FORWARDED_FOR, self.chain.clone());
        headers.insert(REAL_IP, self.real_ip.clone());
        headers.insert(FORWARDED_PROTO, HeaderValue::from_static(scheme));
        headers.entry(FORWARDED_PORT).or_insert(port);
        if let Some(host) = headers.get(HOST).cloned() {
            headers.entry(FORWARDED_HOST).or_insert(host);
        }
    }
}

/// Removes headers. Many programs read `_` and `.` in a name as `-`. So `is_unwanted` gets the name
/// with hyphens, and whether it was written in this way.
pub(super) fn remove_headers(headers: &mut HeaderMap, is_unwanted: impl Fn(&str, bool) -> bool) {
    let unwanted = headers.keys().filter(|name| match name.as_str() {
        name if name.bytes().any(|it| matches!(it, b'_' | b'.')) => is_unwanted(&name.replace(['_', '.'], "-"), false),
        name => is_unwanted(name, true),
    });
    for name in unwanted.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}
