//! Names the user or the address from which a call comes. Clients cannot choose these names.

use std::fs;
use std::net::IpAddr;

use http::{HeaderMap, HeaderName, HeaderValue};
use skep_docker::CallMetadata;
use skep_proto::model::rights::{PEER_HEADER, USER_HEADER};
use tokio::net::UnixStream;

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(crate) enum Origin {
    /// This daemon, which translates another protocol and names the client in the call.
    Daemon,
    /// A client, with the header that names it.
    Client(&'static str, HeaderValue),
}

impl Origin {
    /// Asks the kernel for the user. After `sudo`, the name includes the user of the login session.
    pub(crate) fn of_socket(stream: &UnixStream) -> Self {
        let Ok(peer) = stream.peer_cred() else { return Self::named(USER_HEADER, "unknown") };
        let pid = peer.pid().unwrap_or_default();
        if u32::try_from(pid) == Ok(std::process::id()) {
            return Self::Daemon;
        }
        let login = fs::read_to_string(format!("/proc/{pid}/loginuid")).ok().and_then(|text| text.parse().ok());
        let users = fs::read("/etc/passwd").unwrap_or_default();
        Self::named(USER_HEADER, &user_name(&String::from_utf8_lossy(&users), peer.uid(), login))
    }

    pub(crate) fn of_address(address: IpAddr) -> Self {
        Self::named(PEER_HEADER, &address.to_canonical().to_string())
    }

    fn named(header: &'static str, text: &str) -> Self {
        let value = HeaderValue::try_from(text.escape_default().to_string());
        Self::Client(header, value.expect("the escaped text has only visible characters"))
    }

    /// Replaces the `skep-*` headers of a client with its true name.
    pub(crate) fn label(&self, headers: &mut HeaderMap) {
        let Self::Client(header, value) = self else { return };
        let claimed: Vec<HeaderName> = headers.keys().filter(|it| it.as_str().starts_with("skep-")).cloned().collect();
        for name in claimed {
            headers.remove(name);
        }
        headers.insert(*header, value.clone());
    }

    /// Returns the metadata for calls in the name of this client.
    pub(crate) fn metadata(&self) -> CallMetadata {
        let mut headers = HeaderMap::new();
        self.label(&mut headers);
        CallMetadata::of(&headers)
    }
}

/// Looks up a user in the content of `/etc/passwd`. A process without a login has the largest id.
fn user_name(users: &str, uid: u32, login: Option<u32>) -> String {
    let name = |uid: u32| {
        let line = users.lines().find(|line| line.split(':').nth(2).is_some_and(|id| id.parse() == Ok(uid)));
        line.and_then(|line| line.split(':').next()).map_or_else(|| uid.to_string(), str::to_owned)
    };
    match login.filter(|login| ![uid, u32::MAX].contains(login)) {
        Some(login) => format!("{} as {}", name(login), name(uid)),
        None => name(uid),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_of_sudo_is_named_with_the_login() {
        let name = |uid, login| user_name("root:x:0:0::/:\nann:x:1000:7::/:\n", uid, Some(login));
        assert_eq!([name(0, 1000), name(0, u32::MAX), name(7, 7)], ["ann as root", "root", "7"]);
    }
}
