//! Names the secrets of a client that hold the login for a server. The names are those of BuildKit.

use super::GitSource;
use super::address::{basic, take_login};

/// A secret that the client may have.
pub(crate) struct LoginSecret {
    pub(crate) id: String,
    /// Turns the value into that of the header `Authorization`.
    pub(crate) header: fn(&str) -> String,
}

/// Returns the host of a URL, with its port.
fn server(url: &str) -> String {
    take_login(url).0.split(['/', '?', '#']).nth(2).unwrap_or_default().to_owned()
}

/// Returns the secrets for a download, the preferred one first.
pub(crate) fn web_secrets(url: &str) -> Vec<LoginSecret> {
    let server = server(url);
    let host = match server.strip_prefix('[') {
        Some(address) => address.split(']'),
        None => server.split(':'),
    }
    .next()
    .unwrap_or_default();
    vec![
        LoginSecret { id: format!("HTTP_AUTH_TOKEN_{host}"), header: |token| format!("Bearer {token}") },
        LoginSecret { id: format!("HTTP_AUTH_HEADER_{host}"), header: str::to_owned },
    ]
}

/// Returns the header with which git sends a token.
pub(super) fn git_header(token: &str) -> String {
    user_header("x-access-token", token)
}

/// Returns the header with which git sends a token as the password of a user.
pub(super) fn user_header(user: &str, token: &str) -> String {
    basic(format!("{user}:{}", token.trim()))
}

impl GitSource {
    /// Returns the secrets for this repository, the preferred one first.
    pub(crate) fn secrets(&self) -> Vec<LoginSecret> {
        let mut secrets = Vec::new();
        for suffix in [&format!(".{}", server(&self.url)), ""] {
            secrets.push(LoginSecret { id: format!("GIT_AUTH_HEADER{suffix}"), header: str::to_owned });
            secrets.push(LoginSecret { id: format!("GIT_AUTH_TOKEN{suffix}"), header: git_header });
        }
        secrets
    }
}
