//! Resolves and compares URLs in registry responses, such as redirect targets.

use http::Uri;
use http::uri::Authority;
use percent_encoding::{CONTROLS, percent_encode};
use url::Url;

/// Resolves `location` against `base`, the URL of the server that sent it. Returns the absolute
/// URL, or `None` if the URL is invalid.
pub(super) fn resolve(base: &Uri, location: &[u8]) -> Option<Uri> {
    let location = percent_encode(location, CONTROLS).to_string();
    let url: Uri = Url::parse(&base.to_string()).ok()?.join(&location).ok()?.as_str().parse().ok()?;
    let is_web = matches!(url.scheme_str(), Some("http" | "https"));
    (is_web && url.authority().is_some_and(is_server)).then_some(url)
}

/// Returns the scheme, the host and the port of a URL as text.
pub(super) fn origin(url: &Uri) -> String {
    format!("{}://{}:{}", url.scheme_str().unwrap_or_default(), url.host().unwrap_or_default(), port(url))
}

/// Returns whether the authority of a URL is HOST or HOST:PORT. A user name is not allowed, because
/// people could mistake it for the host: `https://reg.io@evil.io/` leads to `evil.io`.
pub(super) fn is_server(authority: &Authority) -> bool {
    let host = authority.host();
    let port = authority.as_str().strip_prefix(host);
    !host.is_empty() && port.is_some_and(|port| port.is_empty() || authority.port_u16().is_some())
}

/// Returns whether both URLs have the same scheme, host and port. If so, they may share
/// credentials.
pub(super) fn same_server(one: &Uri, two: &Uri) -> bool {
    one.scheme() == two.scheme() && same_host(one, two) && port(one) == port(two)
}

/// Returns whether both URLs have the same host. The ports may be different.
pub(super) fn same_host(one: &Uri, two: &Uri) -> bool {
    one.host().zip(two.host()).is_some_and(|(one, two)| one.eq_ignore_ascii_case(two))
}

/// Returns whether the URL begins with `https`.
pub(super) fn is_encrypted(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// Returns the port of a URL, or the default port of its scheme.
pub(super) fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if is_encrypted(url) { 443 } else { 80 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> Uri {
        text.parse().unwrap()
    }

    #[test]
    fn redirect_targets_can_be_relative_urls() {
        let base = url("https://reg.io:5000/v2/a/blobs/x?y=1");
        for (location, target) in [
            ("https://cdn.io/b?sig=%2F", "https://cdn.io/b?sig=%2F"),
            ("http://cdn.io/", "http://cdn.io/"),
            ("//cdn.io/b", "https://cdn.io/b"),
            ("/b", "https://reg.io:5000/b"),
            ("b", "https://reg.io:5000/v2/a/blobs/b"),
            ("../../b", "https://reg.io:5000/v2/b"),
            ("?z=2", "https://reg.io:5000/v2/a/blobs/x?z=2"),
            ("HTTPS://cdn.io/b", "https://cdn.io/b"),
            ("/ä b?a=\"b\"|{c} <d>", "https://reg.io:5000/%C3%A4%20b?a=%22b%22|{c}%20%3Cd%3E"),
        ] {
            assert_eq!(resolve(&base, location.as_bytes()), Some(url(target)), "{location}");
        }
        for location in ["https://", "https://a b/", "https://reg.io@evil.io/", "https://reg.io:x/", "ftp://x/"] {
            assert_eq!(resolve(&base, location.as_bytes()), None, "{location}");
        }
    }

    #[test]
    fn servers_are_compared_by_scheme_host_and_port() {
        let base = url("https://reg.io/v2/");
        assert!(same_server(&base, &url("https://REG.io:443/x")));
        for other in ["http://reg.io/", "https://reg.io:444/", "https://reg.io.evil/", "https://cdn.reg.io/"] {
            assert!(!same_server(&base, &url(other)), "{other}");
        }
    }
}
