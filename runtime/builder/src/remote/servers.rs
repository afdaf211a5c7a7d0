//! Decides from which servers a follower may fetch. A commit chooses the addresses of its submodules and of Git LFS.

use std::io;

use skep_common::terminal::escape_line;

use super::{FollowedRemote, hide_logins};

/// Returns `HOST[:PORT]` in lower case. Returns `None` for each form in which git, curl or SSH might see another host.
fn server_of(url: &str) -> Option<String> {
    let (scheme, authority) = match url.split_once("://") {
        Some((scheme, rest)) => (scheme, rest.split('/').next()?),
        None => ("ssh", url.split_once(':').filter(|(_, path)| !path.starts_with(':'))?.0),
    };
    let (user, server) = authority.split_once('@').unwrap_or(("", authority));
    let has_only = |text: &str, signs: &str| text.chars().all(|it| it.is_ascii_alphanumeric() || signs.contains(it));
    let is_plain = ["https", "http", "git", "ssh"].contains(&scheme)
        && has_only(user, if scheme.starts_with("http") { "._-+:" } else { "._-+" })
        && has_only(server, "._-:[]")
        && !server.is_empty()
        && !authority.starts_with('-');
    is_plain.then(|| server.to_ascii_lowercase())
}

/// Returns whether `server` is `own`, or the usual port of a protocol on its host.
fn is_own(own: &str, server: &str) -> bool {
    fn host(server: &str) -> &str {
        server.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(server, |(host, _)| host)
    }
    server == own || server == host(own)
}

impl FollowedRemote {
    /// Fails unless an address is on the server of the follower, or on an allowed one.
    pub(super) fn check_server(&self, url: &str) -> io::Result<()> {
        let own = server_of(&self.url).unwrap_or_default();
        let problem = match server_of(url) {
            Some(server) if is_own(&own, &server) || self.other_servers.contains(&server) => return Ok(()),
            Some(server) => format!("it is on another server than the follower; this needs `--allow git={server}`"),
            None => {
                format!("{} is no plain address; write it as https://HOST/PATH", escape_line(&hide_logins(url)))
            }
        };
        Err(io::Error::other(problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::remote::GitAccess;

    #[test]
    fn follower_fetches_only_from_its_server_and_the_allowed_ones() {
        let remote = FollowedRemote::new("https://git.test:3000/shop.git", GitAccess::default(), None)
            .with_other_servers(vec!["libs.test".to_owned()]);
        for (url, is_allowed) in [
            ("https://GIT.test:3000/lib.git", true),
            ("git@git.test:lib.git", true),
            ("https://ann:pw@libs.test/lib.git", true),
            ("http://git.test:8111/lib.git", false),
            ("http://libs.test:8111/lib.git", false),
            ("http://127.0.0.1/lib.git", false),
            ("https://git.test@other.test/lib.git", false),
            ("https://other.test#@git.test/lib.git", false),
            ("ssh://[other.test]@git.test/lib.git", false),
            ("other.test:a://git.test/lib.git", false),
            ("git.test::other.test", false),
            ("file://git.test/srv/lib.git", false),
            ("/srv/lib.git", false),
        ] {
            assert_eq!(remote.check_server(url).is_ok(), is_allowed, "{url}");
        }
    }
}
