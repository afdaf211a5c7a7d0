//! Routes, which lead the HTTP requests for a host to a service, and the settings of the edges.
//!
//! A spec stores its routes as messages. The API checks them before they are stored.

pub mod passwords;
#[cfg(test)]
mod tests;
mod text;

use std::net::IpAddr;

use ipnet::IpNet;

use super::{Constraint, Node, Protocol, ServiceName, ServiceSpec};
use crate::convert::ConvertError;
use crate::pb::{self, RouteCompression, RouteTls};

/// The service label with which clients of Docker's API set routes.
pub const ROUTES_LABEL: &str = "skep.http";

/// The TCP port on which edges call each other inside the ingress network.
pub const PEER_PORT: u16 = 2374;

/// Limits of a name and of its labels. *Source:* RFC 1035.
const HOST_LEN_MAX: usize = 253;
const LABEL_LEN_MAX: usize = 63;

/// Headers that frame a response, and that a route therefore cannot set.
const FRAMING_HEADERS: [&str; 5] = ["connection", "content-length", "keep-alive", "transfer-encoding", "upgrade"];

/// Returns whether no public CA can issue a certificate for this name.
#[must_use]
pub fn is_private_name(host: &str) -> bool {
    let endings = [".localhost", ".local", ".internal", ".test", ".home.arpa", ".lan"];
    !host.contains('.') || endings.iter().any(|ending| host.ends_with(ending))
}

/// Returns a host in lower case and without a final dot.
#[must_use]
pub fn plain_host(host: &str) -> String {
    host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase()
}

/// Returns the wildcard that stands for a host.
#[must_use]
pub fn wildcard_of(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, parent)| format!("*.{parent}"))
}

/// Returns whether a host is a wildcard for which a CA demands a DNS challenge.
#[must_use]
pub fn is_public_wildcard(host: &str) -> bool {
    host.strip_prefix("*.").is_some_and(|domain| domain.contains('.')) && !is_private_name(host)
}

impl pb::ChallengeZone {
    /// Returns the zone of a wildcard, without values. The wildcard's own address record covers the server.
    #[must_use]
    pub fn of(wildcard: &str) -> Self {
        let [name, server] = ["_acme-challenge", "skep-ns"].map(|label| wildcard.replacen('*', label, 1));
        Self { name, server, values: Vec::new() }
    }

    /// Returns the record that delegates the zone, as a line of a zone file.
    #[must_use]
    pub fn delegation(&self) -> String {
        format!("{}. NS {}.", self.name, self.server)
    }
}

fn require(holds: bool, field: &'static str, value: &str, rule: &'static str) -> Result<(), ConvertError> {
    if holds { Ok(()) } else { Err(ConvertError::Form { field, value: format!("{value:.300}"), rule }) }
}

/// Checks a result of [`plain_host`].
pub(super) fn check_host(host: &str) -> Result<(), ConvertError> {
    let field = "the host of a route";
    let is_label = |label: &str| {
        (1..=LABEL_LEN_MAX).contains(&label.len())
            && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
            && label.trim_matches('-') == label
    };
    require(host.is_ascii(), field, host, "write an international name in its ASCII form, which has xn--")?;
    let is_name = host.len() <= HOST_LEN_MAX && host.strip_prefix("*.").unwrap_or(host).split('.').all(is_label);
    require(is_name, field, host, "write a name such as shop.example.com, with only letters, digits and '-'")?;
    let is_number = host.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    require(!is_number, field, host, "a route needs a name such as shop.example.com; publish a port for an address")
}

fn check_network(text: &str, field: &'static str) -> Result<(), ConvertError> {
    let is_valid = text.parse::<IpNet>().is_ok() || text.parse::<IpAddr>().is_ok();
    require(is_valid, field, text, "write an address, or a network such as 10.0.0.0/8")
}

fn check_header(name: &str, value: &str) -> Result<(), ConvertError> {
    let field = "the name of a header";
    let is_token = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    require(is_token, field, name, "write only letters, digits, '-', '_' and '.'")?;
    require(!FRAMING_HEADERS.contains(&name.to_ascii_lowercase().as_str()), field, name, "the edge sets it itself")?;
    require(!value.contains(char::is_control), "the value of a header", value, "write it on one line")
}

/// The service that must approve the requests of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardAuth<'a> {
    /// `SERVICE:PORT`.
    pub address: &'a str,
    /// The full name of the service.
    pub service: &'a str,
    /// The port of its tasks.
    pub port: u16,
    /// The path and the query of the question.
    pub path: &'a str,
}

impl pb::HttpRoute {
    /// Returns `HOST/PATH`, which identifies the route.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}{}", self.host, self.path)
    }

    /// Returns the host, and then the hosts that are redirected to it.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.host).chain(&self.redirect_from).map(String::as_str)
    }

    /// Returns the names of the secrets that the route uses.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        [self.basic_auth.as_str(), self.tls_secret.as_str()].into_iter().filter(|name| !name.is_empty())
    }

    /// Returns the same names as [`Self::secrets`], for a change.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut String> {
        [&mut self.basic_auth, &mut self.tls_secret].into_iter().filter(|name| !name.is_empty())
    }

    /// Returns the parts of `forward_auth`, if it is set and valid.
    #[must_use]
    pub fn auth_service(&self) -> Option<ForwardAuth<'_>> {
        let text = self.forward_auth.as_str();
        let (address, path) = text.find('/').map_or((text, "/"), |start| text.split_at(start));
        let (service, port) = address.split_once(':')?;
        let port = port.parse::<u16>().ok().filter(|port| *port != 0)?;
        let is_valid = ServiceName::new(service).is_ok() && path.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then_some(ForwardAuth { address, service, port, path })
    }

    /// Returns the address that users open.
    #[must_use]
    pub fn url(&self, settings: &pb::EdgeSettings) -> String {
        let [http, https] = settings.ports();
        let (scheme, port, usual) =
            if self.tls() == RouteTls::Off { ("http", http, 80) } else { ("https", https, 443) };
        let port = if port == usual { String::new() } else { format!(":{port}") };
        format!("{scheme}://{}{port}{}", self.host, self.path)
    }

    /// Gives the hosts and the path their stored spelling, and checks all fields.
    ///
    /// # Errors
    /// If a field is invalid.
    pub fn normalize(&mut self) -> Result<(), ConvertError> {
        for host in std::iter::once(&mut self.host).chain(&mut self.redirect_from) {
            *host = plain_host(host);
            check_host(host)?;
        }
        self.path.truncate(self.path.trim_end_matches('/').len());
        if self.tls() == RouteTls::Auto && !self.tls_secret.is_empty() {
            self.set_tls(RouteTls::Secret);
        }
        self.check_path()?;
        self.check_tls()?;
        self.check_options()?;
        let is_port = u16::try_from(self.port).is_ok();
        require(is_port, "the port of a route", &self.port.to_string(), "write a number from 1 to 65535")?;
        let is_loop = self.redirect_from.contains(&self.host);
        require(!is_loop, "a name in redirect_from", &self.host, "it is the route's own host")?;
        let has_auth = self.forward_auth.is_empty() || self.auth_service().is_some();
        require(has_auth, "forward_auth", &self.forward_auth, "write SERVICE:PORT/PATH, as in auth:9000/check")?;
        self.allow.iter().try_for_each(|text| check_network(text, "an allowed client"))?;
        self.headers.iter().try_for_each(|(name, value)| check_header(name, value))
    }

    /// Returns the wildcards for which the route asks the CA.
    pub fn ordered_wildcards(&self) -> impl Iterator<Item = &str> {
        self.hosts().filter(|host| self.tls() == RouteTls::Auto && is_public_wildcard(host))
    }

    fn check_options(&self) -> Result<(), ConvertError> {
        let key = self.key();
        require(!(self.h2c && self.https), "a route", &key, "its protocol must be either http, https or h2c")?;
        let is_known = RouteCompression::try_from(self.compress).is_ok();
        require(is_known, "a route", &key, "its compression must be static, all or off")?;
        let lacks_password = self.basic_auth.is_empty() && (self.hide_password || self.allow_preflight);
        require(!lacks_password, "a route", &key, "hide_password and allow_preflight need basic_auth")
    }

    fn check_path(&self) -> Result<(), ConvertError> {
        let is_segment = |segment: &str| {
            !["", ".", ".."].contains(&segment)
                && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~@+$!:".contains(&byte))
        };
        let is_prefix = self.path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_segment));
        let rule = "write a prefix such as /api, without patterns, escapes or a query";
        require(is_prefix || self.path.is_empty(), "the path of a route", &self.path, rule)
    }

    fn check_tls(&self) -> Result<(), ConvertError> {
        let has_secret = !self.tls_secret.is_empty();
        let is_valid = RouteTls::try_from(self.tls).is_ok_and(|tls| (tls == RouteTls::Secret) == has_secret);
        require(is_valid, "a route", &self.key(), "its tls must be either auto, internal, off or a secret")?;
        self.hosts().try_for_each(|host| {
            let is_too_wide =
                self.tls() != RouteTls::Off && host.strip_prefix("*.").is_some_and(|it| !it.contains('.'));
            let rule = "clients accept no certificate for it; write a wildcard such as *.shop.localhost, or tls=off";
            require(!is_too_wide, "the host of a route", host, rule)
        })
    }
}

impl ServiceSpec {
    /// Returns the port of the tasks for one of the service's routes. 0 means that the image decides.
    #[must_use]
    pub fn port_of(&self, route: &pb::HttpRoute) -> u32 {
        let mut targets = self.ports.iter().filter(|port| port.protocol == Protocol::Tcp).map(|port| port.target);
        let only = targets.next().filter(|first| targets.all(|other| other == *first));
        only.filter(|_| route.port == 0).map_or(route.port, u32::from)
    }
}

impl pb::EdgeSettings {
    /// Returns the ports for HTTP and HTTPS.
    #[must_use]
    pub fn ports(&self) -> [u16; 2] {
        [(self.http_port, 80), (self.https_port, 443)]
            .map(|(port, usual)| u16::try_from(port).ok().filter(|port| *port != 0).unwrap_or(usual))
    }

    /// Returns the networks whose connections must begin with a PROXY header.
    #[must_use]
    pub fn senders(&self) -> &[String] {
        self.proxy_senders.as_ref().map_or(&[], |senders| &senders.networks)
    }

    /// Returns whether the edge of a node accepts clients.
    #[must_use]
    pub fn is_public(&self, node: &Node) -> bool {
        self.constraints.iter().all(|text| text.parse::<Constraint>().is_ok_and(|constraint| constraint.holds(node)))
    }

    /// Checks all fields.
    ///
    /// # Errors
    /// If a field is invalid.
    pub fn check(&self) -> Result<(), ConvertError> {
        let [http, https] = self.ports();
        let are_ports = u16::try_from(self.http_port.max(self.https_port)).is_ok();
        require(
            are_ports && http != https && ![http, https].contains(&PEER_PORT),
            "the ports of the edge",
            &format!("{},{}", self.http_port, self.https_port),
            "write two different ports other than 2374, as in 8080,8443",
        )?;
        for text in &self.constraints {
            let checked = text.parse::<Constraint>().map_or(Err("write KEY==VALUE or KEY!=VALUE"), |it| it.check());
            checked.or_else(|rule| require(false, "a constraint of the edge", text, rule))?;
        }
        let has_senders = !self.proxy_protocol || !self.trusted_proxies.is_empty();
        require(has_senders, "a protocol of the edge", "PROXY", "name its senders with --edge-trusted-proxy")?;
        self.senders().iter().try_for_each(|text| check_network(text, "a sender of the PROXY protocol"))?;
        self.trusted_proxies.iter().try_for_each(|text| check_network(text, "a trusted proxy"))
    }
}
