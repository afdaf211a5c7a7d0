//! Parses the address of a daemon, which comes from `-H`, `--host` or `SKEP_HOST`.

use std::fmt;
use std::path::PathBuf;

use anyhow::{anyhow, bail};
use percent_encoding::percent_decode_str;

/// The label in which `node add` stores the address of a node.
pub(crate) const SSH_LABEL: &str = "skep.ssh";

/// On some distributions, the PATH of sudo lacks /usr/local/bin. Rules of sudo on the nodes name this text.
pub(crate) const SUDO_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// The PATH of a second attempt, for a machine whose /usr is read-only.
pub(crate) const SUDO_PATH_WITH_OPT: &str = "/usr/local/bin:/usr/bin:/bin:/opt/bin";

/// The words before a command for which sudo reads the password from the first line of its input.
pub(crate) const SUDO_WITH_PASSWORD: &str = "sudo -k -S -p '' ";

/// The place of a daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DaemonHost {
    /// The main socket of a daemon on this machine.
    Local(PathBuf),
    /// A daemon on another machine.
    Ssh(SshHost),
    /// The addresses of the APIs of one or more managers.
    Tcp(Vec<TcpHost>),
}

/// The parts of `tcp://HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TcpHost {
    pub name: String,
    pub port: u16,
}

impl TcpHost {
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let text = text.strip_prefix("tcp://").or_else(|| text.strip_prefix("https://")).unwrap_or(text);
        let (name, port) = text.trim_end_matches('/').rsplit_once(':')?;
        let in_brackets = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let (name, signs) = in_brackets.map_or((name, "._-"), |address| (address, ".:"));
        let port = port.parse().ok().filter(|port| *port != 0)?;
        is_plain(name, signs).then(|| Self { name: name.to_owned(), port })
    }
}

impl fmt::Display for TcpHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, port } = self;
        if name.contains(':') { write!(f, "tcp://[{name}]:{port}") } else { write!(f, "tcp://{name}:{port}") }
    }
}

/// The parts of `ssh://[USER@]HOST[:PORT][/SOCKET]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SshHost {
    user: Option<String>,
    name: String,
    port: Option<u16>,
    socket: Option<String>,
    /// Whether the address begins with `ssh+sudo://`, so that root opens the socket.
    pub uses_sudo: bool,
    /// The control socket of an open connection to this machine.
    pub shared: Option<PathBuf>,
    /// The password that sudo needs. No address contains it.
    pub password: Option<SudoPassword>,
}

/// A password of sudo, which is one line.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SudoPassword(pub String);

impl SudoPassword {
    /// Takes the first line of a text.
    pub(crate) fn new(text: &str) -> Self {
        Self(text.lines().next().unwrap_or_default().to_owned())
    }

    /// Returns the input for [`SUDO_WITH_PASSWORD`].
    pub(crate) fn line(&self) -> String {
        format!("{}\n", self.0)
    }
}

impl fmt::Debug for SudoPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SudoPassword")
    }
}

impl DaemonHost {
    /// # Errors
    /// If the text is neither the path of a unix socket nor a valid `ssh://` or `tcp://` address.
    pub(crate) fn parse(host: &str) -> anyhow::Result<Self> {
        // Other connections can change one machine, so they must not reach another one by surprise.
        let is_for_one_machine =
            |part: &str| ["ssh://", "ssh+sudo://", "unix://", "/"].iter().any(|start| part.starts_with(start));
        if host.split(',').skip(1).any(|part| part.contains("://")) && host.split(',').any(is_for_one_machine) {
            bail!(
                "use several addresses: all of them must be tcp://HOST:PORT; for ssh://, repeat --host in `skep context create`"
            );
        }
        if let Some((scheme @ ("ssh" | "ssh+sudo"), rest)) = host.split_once("://") {
            // The message omits the address, because it may contain a password.
            let invalid = |why| anyhow!("use the ssh address: {why}; write it as ssh://[USER@]HOST[:PORT][/SOCKET]");
            return Ok(Self::Ssh(SshHost { uses_sudo: scheme != "ssh", ..SshHost::parse(rest).map_err(invalid)? }));
        }
        if let Some(rest) = host.strip_prefix("tcp://").or_else(|| host.strip_prefix("https://")) {
            let invalid = || anyhow!("use the tcp address: write it as tcp://HOST:PORT, and the token in SKEP_TOKEN");
            return rest.split(',').map(TcpHost::parse).collect::<Option<_>>().map(Self::Tcp).ok_or_else(invalid);
        }
        let path = host.strip_prefix("unix://").unwrap_or(host);
        if !path.starts_with('/') {
            bail!(
                "use {host:?} as the host: write it as unix:///PATH/TO/skep.sock, tcp://HOST:PORT or ssh://USER@HOST"
            );
        }
        Ok(Self::Local(PathBuf::from(path)))
    }

    /// Returns one address for each machine.
    pub(crate) fn machines(&self) -> Vec<Self> {
        match self {
            Self::Tcp(hosts) => hosts.iter().map(|host| Self::Tcp(vec![host.clone()])).collect(),
            _ => vec![self.clone()],
        }
    }

    /// Returns the same kind of address, with the same user and port, for the machine `name`.
    pub(crate) fn at(&self, name: &str) -> Option<Self> {
        let name = name.to_owned();
        let other = match self {
            Self::Local(_) => return None,
            Self::Ssh(host) => Self::Ssh(SshHost { name, ..host.clone() }),
            Self::Tcp(hosts) => Self::Tcp(vec![TcpHost { name, port: hosts.first()?.port }]),
        };
        // The name comes from a server, so it must pass the checks of an address.
        Self::parse(&other.to_string()).ok().filter(|parsed| *parsed == other)
    }
}

impl fmt::Display for DaemonHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(path) => write!(f, "unix://{}", path.display()),
            Self::Ssh(host) => host.fmt(f),
            Self::Tcp(hosts) => f.write_str(&hosts.iter().map(TcpHost::to_string).collect::<Vec<_>>().join(",")),
        }
    }
}

/// Returns whether a name is safe as an argument of `ssh`. A `ProxyCommand` in the user's
/// configuration passes names to a shell.
fn is_plain(name: &str, signs: &str) -> bool {
    !name.is_empty() && !name.starts_with('-') && name.chars().all(|c| c.is_alphanumeric() || signs.contains(c))
}

impl SshHost {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (authority, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        let (user, address) = authority.rsplit_once('@').map_or((None, authority), |(user, rest)| (Some(user), rest));
        let (name, port) = match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some(parts) => parts,
            None => address.split_at(address.find(':').unwrap_or(address.len())),
        };
        let number = port.strip_prefix(':').and_then(|number| number.parse().ok()).filter(|number| *number != 0);
        let host = Self {
            user: user.map(decode),
            name: decode(name),
            port: number,
            socket: (path.len() > 1).then(|| decode(path)),
            uses_sudo: false,
            shared: None,
            password: None,
        };
        match &host {
            _ if !port.is_empty() && number.is_none() => Err("the port is not a number from 1 to 65535"),
            Self { user: Some(user), .. } if user.contains(':') => Err("it cannot contain a password"),
            Self { user: Some(user), .. } if !is_plain(user, "._-+@") => Err("the name of the user is not valid"),
            Self { name, .. } if !is_plain(name, "._-+:%") => Err("the name of the host is not valid"),
            // Shells differ in how they read these characters between quotes.
            Self { socket: Some(path), .. } if path.contains(|c: char| c.is_control() || "'\\!".contains(c)) => {
                Err("the path of the socket contains a quote, a backslash, '!' or a control character")
            }
            _ => Ok(host),
        }
    }

    /// Returns the arguments with which `ssh` runs `skep COMMAND` for this daemon. `command` is not
    /// quoted for the remote shell. Only sudo gets `path`.
    pub(crate) fn arguments(&self, command: &str, path: &str) -> Vec<String> {
        let sudo = match (&self.password, self.uses_sudo) {
            // The password was tried with `sh`. For another program, sudo may leave it in the input.
            (Some(_), _) => format!(r#"{SUDO_WITH_PASSWORD}sh -c 'exec "$@"' sh env PATH={path} "#),
            (None, true) => format!("sudo -n env PATH={path} "),
            (None, false) => String::new(),
        };
        let socket = self.socket.as_ref().map(|path| format!(" -H 'unix://{path}'")).unwrap_or_default();
        [self.login(), vec![format!("{sudo}skep{socket} {command}")]].concat()
    }

    /// Returns the arguments of `ssh` that come before the remote command.
    pub(crate) fn login(&self) -> Vec<String> {
        let shared =
            self.shared.iter().flat_map(|path| ["-oControlMaster=no".to_owned(), format!("-S{}", path.display())]);
        let user = self.user.iter().flat_map(|user| ["-l".to_owned(), user.clone()]);
        let port = self.port.iter().flat_map(|port| ["-p".to_owned(), port.to_string()]);
        shared.chain(user).chain(port).chain(["--".to_owned(), self.name.clone()]).collect()
    }

    /// Returns the name or the IP address of the machine.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the user, unless the address leaves it to `ssh`.
    pub(crate) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Returns this address with the user of another one.
    pub(crate) fn with_user_of(self, other: &DaemonHost) -> Self {
        if let DaemonHost::Ssh(other) = other { Self { user: other.user.clone(), ..self } } else { self }
    }
}

impl fmt::Display for SshHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
        let name = if self.name.contains(':') { format!("[{}]", self.name) } else { self.name.clone() };
        let port = self.port.map(|port| format!(":{port}")).unwrap_or_default();
        let scheme = if self.uses_sudo { "ssh+sudo" } else { "ssh" };
        write!(f, "{scheme}://{user}{name}{port}{}", self.socket.as_deref().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tcp_addresses_form_a_list() {
        let both = [("a", 1), ("::1", 2)].map(|(name, port)| TcpHost { name: name.to_owned(), port });
        for text in ["tcp://a:1,tcp://[::1]:2", "https://a:1, [::1]:2"] {
            assert_eq!(DaemonHost::parse(text).unwrap(), DaemonHost::Tcp(both.to_vec()));
        }
        for text in ["tcp://a:1,", "tcp://a:1,ssh://b", "ssh://a/s,ssh://b", "unix:///a,tcp://b:1"] {
            assert!(DaemonHost::parse(text).is_err(), "{text}");
        }
    }
    use crate::connect::HOST_DEFAULT;

    #[test]
    fn host_option_must_be_an_absolute_path() {
        assert_eq!(DaemonHost::parse(HOST_DEFAULT).unwrap(), DaemonHost::Local("/run/skep/skep.sock".into()));
        assert_eq!(DaemonHost::parse("/x/y.sock").unwrap(), DaemonHost::Local("/x/y.sock".into()));
        for bad in ["", "skep.sock", "tcp://1.2.3.4", "tcp://::1", "tcp://token@node:1", "tcp://node:0"] {
            assert!(DaemonHost::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn ssh_address_becomes_the_arguments_of_ssh() {
        for (text, arguments) in [
            ("node", "--|node|skep info"),
            ("ann@corp.test@node:2222/", "-l|ann@corp.test|-p|2222|--|node|skep info"),
            ("[fd00::1]:22/run/a%20b/$(id);.sock", "-p|22|--|fd00::1|skep -H 'unix:///run/a b/$(id);.sock' info"),
        ] {
            assert_eq!(SshHost::parse(text).unwrap().arguments("info", SUDO_PATH).join("|"), arguments);
        }
    }

    #[test]
    fn sudo_gets_the_command_of_the_releases() {
        let host = SshHost { uses_sudo: true, ..SshHost::parse("node").unwrap() };
        assert_eq!(host.arguments("info", SUDO_PATH)[2], "sudo -n env PATH=/usr/local/bin:/usr/bin:/bin skep info");
    }

    #[test]
    fn ssh_address_cannot_carry_options_or_commands() {
        for bad in
            ["", "-oX=y", "%2DoX", "-l@node", "a;b", "$(id)@node", "node:0", "node:x", "[::1]x", "node/a'b", "n/%0A"]
        {
            assert!(SshHost::parse(bad).is_err(), "{bad}");
        }
        let error = DaemonHost::parse("ssh://ann:hidden@node").unwrap_err().to_string();
        assert!(error.contains("password") && !error.contains("hidden"), "{error}");
    }
}
