//! The rights of a user of the API: a role, the stacks to which it applies, and exceptions.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use super::confine::ReachTarget;
use super::danger::DangerousOption;
use super::mount::clean_path;
use super::name::ServiceName;
use super::object::ObjectKind;
use super::route::{check_host, plain_host};
use crate::pb;

/// Metadata with the name of a user of a local socket. The daemon sets it.
pub const USER_HEADER: &str = "skep-user";
/// Metadata with the IP address of a remote caller. The daemon sets it.
pub const PEER_HEADER: &str = "skep-peer";
/// Metadata with the id of a task. A node sets it when it calls for the API socket of this task.
pub const TASK_HEADER: &str = "skep-task";
/// Metadata of GetStackPlan with the name of the deploy call that the plan prepares. The audit log records
/// a refusal under that name.
pub const PLAN_FOR_HEADER: &str = "plan-for";
/// The container label that asks for a read-only API socket. Its value is the path of the socket.
pub const API_SOCKET_LABEL: &str = "skep.api-socket";

/// Maximum size of the stacks and exceptions of a token in bytes. A larger token is refused.
const RIGHTS_BYTES_MAX: usize = 32 << 10;

/// A role. Each one includes the rights of the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ApiRole {
    /// Sees state and logs.
    Viewer = 1,
    /// Scales, restarts and rolls back.
    Operator,
    /// Changes stacks.
    Deployer,
    /// Has all rights.
    Admin,
}

impl ApiRole {
    /// All roles, the lowest first.
    pub const ALL: [Self; 4] = [Self::Viewer, Self::Operator, Self::Deployer, Self::Admin];
}

impl fmt::Display for ApiRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Deployer => "deployer",
            Self::Admin => "admin",
        })
    }
}

impl FromStr for ApiRole {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL.into_iter().find(|role| role.to_string() == text).ok_or("write viewer, operator, deployer or admin")
    }
}

/// Something outside of its stack that a spec uses. An admin must allow it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Allowance {
    /// A group of options that give control of the node.
    Group(DangerousOption),
    /// A bind mount of exactly this path.
    Bind(String),
    /// A network, secret or config. Its name is in lower case.
    Object(ObjectKind, String),
    /// A volume of others, or one on a file server.
    Volume(String),
    /// A published port on which programs of the nodes may listen, or a host port of others.
    Port(u16),
    /// The read-only API socket, which shows all stacks.
    ApiSocket,
    /// An address to which the node sends logs.
    LogAddress,
    /// A priority or an anti-affinity that can keep the tasks of others from running.
    Priority,
    /// A host of a route. `*.example.com` also allows all names below `example.com`.
    Domain(String),
    /// A service of others that a route asks for forward auth. Its name is in lower case.
    Service(String),
    /// A port of a node or a link-local service, for a confined stack.
    Reach(ReachTarget),
    /// A further server, `HOST[:PORT]` in lower case, from which a follower may fetch submodules and files of LFS.
    GitServer(String),
    /// No exception, but a limit: all specs and builds are confined. It stands in this list because older
    /// managers refuse an unknown entry, but would drop an unknown field.
    Confined,
}

impl fmt::Display for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Group(group) => group.fmt(f),
            Self::Bind(path) => write!(f, "bind={path}"),
            Self::Object(kind, name) => write!(f, "{kind}={name}"),
            Self::Volume(name) => write!(f, "volume={name}"),
            Self::Port(port) => write!(f, "port={port}"),
            Self::Domain(host) => write!(f, "domain={host}"),
            Self::Service(name) => write!(f, "service={name}"),
            Self::Reach(target) => write!(f, "reach={target}"),
            Self::GitServer(server) => write!(f, "git={server}"),
            Self::Confined => f.write_str("confined"),
            Self::ApiSocket => f.write_str("api-socket"),
            Self::LogAddress => f.write_str("log-address"),
            Self::Priority => f.write_str("priority"),
        }
    }
}

impl FromStr for Allowance {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let object = |kind, name: &str| Some(Self::Object(kind, name.to_ascii_lowercase()));
        let found = match text.split_once('=').filter(|(_, value)| !value.is_empty()) {
            Some(("bind", path)) if path.starts_with('/') && !path.contains("{{") => Some(Self::Bind(clean_path(path))),
            Some(("network", name)) => object(ObjectKind::Network, name),
            Some(("secret", name)) => object(ObjectKind::Secret, name),
            Some(("config", name)) => object(ObjectKind::Config, name),
            Some(("volume", name)) => Some(Self::Volume(name.to_owned())),
            Some(("domain", host)) => Some(plain_host(host)).filter(|it| check_host(it).is_ok()).map(Self::Domain),
            Some(("service", name)) => Some(Self::Service(name.to_ascii_lowercase())),
            Some(("reach", target)) => {
                let form = "write reach=CIDR[:PORT], as in reach=10.0.0.5:5432 or reach=10.0.0.0/24";
                return target.parse().map(Self::Reach).map_err(|_| form);
            }
            Some(("git", server)) if !server.contains(['/', '@']) => Some(Self::GitServer(server.to_ascii_lowercase())),
            Some(("port", port)) => port.parse().ok().map(Self::Port),
            _ => {
                let groups = DangerousOption::ALL.into_iter().map(Self::Group);
                let others = [Self::ApiSocket, Self::LogAddress, Self::Priority, Self::Confined];
                groups.chain(others).find(|it| it.to_string() == text)
            }
        };
        found.ok_or(
            "write network=NAME, secret=NAME, config=NAME, volume=NAME, bind=/PATH, port=NUMBER, domain=HOST, \
             service=NAME, reach=CIDR[:PORT], git=HOST[:PORT], api-socket, log-address, priority, privileged, \
             capabilities, devices, host-namespaces or bind-mounts",
        )
    }
}

/// The rights of a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiRights {
    /// The role.
    pub role: ApiRole,
    /// The stacks to which the role applies. Empty: all stacks, and everything outside of stacks.
    pub stacks: Vec<String>,
    /// Whether the caller may run programs in tasks.
    pub exec: bool,
    /// The exceptions for specs.
    pub allowed: BTreeSet<Allowance>,
}

impl ApiRights {
    /// Returns the rights of a role for all stacks, without exceptions.
    #[must_use]
    pub const fn of(role: ApiRole) -> Self {
        Self { role, stacks: Vec::new(), exec: matches!(role, ApiRole::Admin), allowed: BTreeSet::new() }
    }

    /// Returns whether the role applies to a stack. `None` stands for everything outside of stacks.
    #[must_use]
    pub fn covers(&self, stack: Option<&str>) -> bool {
        self.stacks.is_empty() || stack.is_some_and(|it| self.stacks.iter().any(|own| own.eq_ignore_ascii_case(it)))
    }

    /// Returns whether a spec of this caller may use something outside of its stack.
    #[must_use]
    pub fn allows(&self, needed: &Allowance) -> bool {
        self.role == ApiRole::Admin
            || self.allowed.contains(needed)
            || (matches!(needed, Allowance::Bind(_)) && self.allows(&Allowance::Group(DangerousOption::BindMounts)))
    }
}

/// The reason why a message describes no valid token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("use the token: {0}")]
pub struct RightsError(pub String);

impl TryFrom<pb::ApiRights> for ApiRights {
    type Error = RightsError;

    fn try_from(rights: pb::ApiRights) -> Result<Self, RightsError> {
        let refuse = |problem| Err(RightsError(problem));
        let pb::ApiRights { role, stacks, exec, allowed } = rights;
        let Some(role) = ApiRole::ALL.into_iter().find(|known| *known as i32 == role) else {
            return refuse("it has no role; choose viewer, operator, deployer or admin".to_owned());
        };
        if stacks.iter().chain(&allowed).map(String::len).sum::<usize>() > RIGHTS_BYTES_MAX {
            return refuse(format!("its stacks and exceptions exceed {RIGHTS_BYTES_MAX} bytes; use several tokens"));
        }
        if role == ApiRole::Admin && !stacks.is_empty() {
            return refuse("an admin cannot be limited to stacks; choose the role deployer".to_owned());
        }
        if let Some(name) = stacks.iter().find(|name| ServiceName::new(*name).is_err()) {
            return refuse(format!("{name:?} is no name of a stack; write only letters, digits, '-' and '_'"));
        }
        let parse =
            |text: &String| text.parse().map_err(|advice| RightsError(format!("{text:?} is unknown; {advice}")));
        let allowed: BTreeSet<_> = allowed.iter().map(parse).collect::<Result<_, _>>()?;
        if role == ApiRole::Admin && allowed.contains(&Allowance::Confined) {
            return refuse("an admin cannot be confined; choose the role deployer".to_owned());
        }
        Ok(Self { role, stacks, exec: exec || role == ApiRole::Admin, allowed })
    }
}

impl From<&ApiRights> for pb::ApiRights {
    fn from(rights: &ApiRights) -> Self {
        let allowed = rights.allowed.iter().map(ToString::to_string).collect();
        Self { role: rights.role as i32, stacks: rights.stacks.clone(), exec: rights.exec, allowed }
    }
}
