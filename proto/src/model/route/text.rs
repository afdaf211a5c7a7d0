//! The form of a route in flags and labels: `HOST[:PORT][/PATH][,OPTION=VALUE...]`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use skep_common::{duration, size};

use super::ROUTES_LABEL;
use crate::convert::ConvertError;
use crate::model::moment::millis;
use crate::pb::{self, RouteCompression, RouteTls};

const OPTIONS: &str = "the options are port, path, strip-path, protocol, redirect-from, allow, basic-auth, \
                       hide-password, allow-preflight, forward-auth, header, tls, tls-secret, sticky, compress, \
                       timeout, max-body and judge";

/// The options that mean `true` without a value.
const SWITCHES: [&str; 4] = ["sticky", "strip-path", "hide-password", "allow-preflight"];

/// Splits a text at the separators outside of double quotes.
fn split(text: &str, is_separator: fn(char) -> bool) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let parts = text.split(move |character: char| {
        is_quoted ^= character == '"';
        !is_quoted && is_separator(character)
    });
    parts.map(str::trim).filter(|part| !part.is_empty())
}

/// Removes the quotes around a text. Inside of them, two quotes stand for one.
fn unquote(text: &str) -> String {
    let inner = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    inner.map_or_else(|| text.to_owned(), |inner| inner.replace("\"\"", "\""))
}

impl pb::HttpRoute {
    /// Sets one option, or adds to it if it is a list. [`Self::normalize`] checks the result.
    ///
    /// # Errors
    /// If the option is unknown, or if its value has another type. The error is advice.
    pub fn set_option(&mut self, key: &str, value: &str) -> Result<(), &'static str> {
        let switch = || value.parse::<bool>().map_err(|_| "write true or false");
        match (key.replace('_', "-").as_str(), value) {
            // An unset variable must not turn off a rule for access.
            (_, "") => return Err("its value is empty"),
            ("host", _) => self.set_address(value)?,
            ("port", _) => {
                let port = value.parse::<u16>().ok().filter(|port| *port != 0);
                self.port = port.ok_or("a port is a number from 1 to 65535")?.into();
            }
            ("path", _) => value.clone_into(&mut self.path),
            ("strip-path", _) => self.strip_path = switch()?,
            ("sticky", _) => self.sticky = switch()?,
            ("hide-password", _) => self.hide_password = switch()?,
            ("allow-preflight", _) => self.allow_preflight = switch()?,
            ("judge", _) => self.is_unjudged = !switch()?,
            ("protocol", "http" | "https" | "h2c") => {
                self.h2c = value == "h2c";
                self.https = value == "https";
            }
            ("protocol", _) => return Err("write http, https, or h2c for gRPC"),
            ("compress", "static") => self.set_compress(RouteCompression::Static),
            ("compress", "all") => self.set_compress(RouteCompression::All),
            ("compress", "off" | "false") => self.set_compress(RouteCompression::Off),
            ("compress", _) => return Err("write static (scripts and styles), all (also pages and data) or off"),
            ("redirect-from", _) => self.redirect_from.push(value.to_owned()),
            ("allow", _) => self.allow.push(value.to_owned()),
            ("basic-auth", _) => value.clone_into(&mut self.basic_auth),
            ("forward-auth", _) => value.trim_start_matches("http://").clone_into(&mut self.forward_auth),
            ("header", _) => {
                let (name, content) = value.split_once(':').ok_or("write header=NAME:VALUE")?;
                self.headers.insert(name.to_owned(), content.trim().to_owned());
            }
            ("tls", "auto" | "true") => self.set_tls(RouteTls::Auto),
            ("tls", "internal") => self.set_tls(RouteTls::Internal),
            ("tls", "off" | "false") => self.set_tls(RouteTls::Off),
            ("tls", _) => return Err("write auto, internal or off"),
            ("tls-secret", _) => value.clone_into(&mut self.tls_secret),
            ("timeout", _) => {
                let time = duration::parse(value).map(millis).filter(|ms| *ms != 0);
                self.timeout_ms = time.ok_or("write a time such as 5m")?;
            }
            ("max-body", _) => self.max_body = size::parse(value).ok_or("write a size such as 100M")?,
            _ => return Err(OPTIONS),
        }
        Ok(())
    }

    fn set_address(&mut self, text: &str) -> Result<(), &'static str> {
        if text.contains("://") {
            return Err("write the host without http:// or https://");
        }
        let (mut host, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        if !path.is_empty() {
            path.clone_into(&mut self.path);
        }
        if let Some((name, port)) = host.split_once(':') {
            self.set_option("port", port)?;
            host = name;
        }
        host.clone_into(&mut self.host);
        Ok(())
    }

    /// Returns the options that have no place in `HOST:PORT/PATH`, and that are not the default.
    #[must_use]
    pub fn options(&self) -> Vec<(&'static str, String)> {
        let only_if = |is_set: bool, text: &str| if is_set { text.to_owned() } else { String::new() };
        let mut options = vec![
            ("strip-path", only_if(self.strip_path, "true")),
            ("protocol", only_if(self.h2c, "h2c")),
            ("protocol", only_if(self.https, "https")),
            ("tls", only_if(self.tls() == RouteTls::Internal, "internal")),
            ("tls", only_if(self.tls() == RouteTls::Off, "off")),
            ("tls-secret", self.tls_secret.clone()),
            ("basic-auth", self.basic_auth.clone()),
            ("hide-password", only_if(self.hide_password, "true")),
            ("allow-preflight", only_if(self.allow_preflight, "true")),
            ("forward-auth", self.forward_auth.clone()),
            ("sticky", only_if(self.sticky, "true")),
            ("compress", only_if(self.compress() == RouteCompression::All, "all")),
            ("compress", only_if(self.compress() == RouteCompression::Off, "off")),
            ("judge", only_if(self.is_unjudged, "false")),
            ("timeout", only_if(self.timeout_ms != 0, &duration::go_duration(Duration::from_millis(self.timeout_ms)))),
            ("max-body", only_if(self.max_body != 0, &self.max_body.to_string())),
        ];
        options.retain(|(_, value)| !value.is_empty());
        options.extend(self.redirect_from.iter().map(|host| ("redirect-from", host.clone())));
        options.extend(self.allow.iter().map(|network| ("allow", network.clone())));
        options.extend(self.headers.iter().map(|(name, value)| ("header", format!("{name}:{value}"))));
        options
    }
}

impl FromStr for pb::HttpRoute {
    type Err = ConvertError;

    fn from_str(text: &str) -> Result<Self, ConvertError> {
        let refuse = |field, value: &str, rule| ConvertError::Form { field, value: format!("{value:.300}"), rule };
        if !text.matches('"').count().is_multiple_of(2) {
            return Err(refuse("a route", text, "a double quote is not closed"));
        }
        if ["true", "false"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
            return Err(refuse("a route", text, "write its host, such as shop.example.com"));
        }
        let mut route = Self::default();
        for part in split(text, |character| character == ',').map(unquote) {
            let result = match part.split_once('=') {
                Some((key, value)) => route.set_option(key, &unquote(value)),
                None if route.host.is_empty() => route.set_address(&part),
                None if SWITCHES.contains(&part.as_str()) => route.set_option(&part, "true"),
                None => Err("write OPTION=VALUE; repeat an option for more values, and give each host its own route"),
            };
            result.map_err(|rule| refuse("a part of a route", &part, rule))?;
        }
        route.normalize()?;
        Ok(route)
    }
}

impl fmt::Display for pb::HttpRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = if self.port == 0 { String::new() } else { format!(":{}", self.port) };
        write!(f, "{}{port}{}", self.host, self.path)?;
        for (key, value) in self.options() {
            if value.contains([',', '"', ' ']) {
                write!(f, ",{key}=\"{}\"", value.replace('"', "\"\""))?;
            } else {
                write!(f, ",{key}={value}")?;
            }
        }
        Ok(())
    }
}

impl pb::ServiceSpec {
    /// Checks the routes, and renews those from [`ROUTES_LABEL`], in which spaces separate them.
    ///
    /// # Errors
    /// If a route is invalid.
    pub fn complete_routes(&mut self) -> Result<(), ConvertError> {
        self.routes.retain(|route| !route.from_label);
        self.routes.iter_mut().try_for_each(pb::HttpRoute::normalize)?;
        let label = self.labels.get(ROUTES_LABEL).filter(|label| !label.eq_ignore_ascii_case("false"));
        for text in label.into_iter().flat_map(|label| split(label, char::is_whitespace)) {
            let route: pb::HttpRoute = text.parse()?;
            self.routes.push(pb::HttpRoute { from_label: true, ..route });
        }
        Ok(())
    }
}
