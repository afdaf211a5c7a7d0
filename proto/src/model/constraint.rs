//! Parses placement constraints and checks them against nodes. The command line, Compose files and
//! Docker's API use the same parser. The scheduler, the orchestrator and the API use the same
//! check.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use sha2::{Digest, Sha256};

use super::node::{Node, NodeRole, Platform};

/// A condition for one property of a node. Comparisons of values ignore case.
#[derive(Clone, Debug, Eq)]
pub struct Constraint {
    /// Property of the node, such as `node.labels.zone`, `node.hostname`, `node.role` or
    /// `node.platform.os`.
    pub key: String,
    /// Whether the constraint is positive (`==`, `in`, `exists`) or negated (`!=`, `not in`, `not
    /// exists`).
    pub equal: bool,
    /// The values with which the property is compared.
    pub operand: Operand,
    /// The user's text, if its spaces differ from the standard form. `docker service update
    /// --constraint-rm` finds a constraint only by this text.
    spelling: Option<String>,
}

/// Ignores the spelling, so that a change of spaces does not change a service.
impl PartialEq for Constraint {
    fn eq(&self, other: &Self) -> bool {
        (&self.key, self.equal, &self.operand) == (&other.key, other.equal, &other.operand)
    }
}

/// The right side of a constraint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operand {
    /// One value, after `==` or `!=`. It can be empty.
    Value(String),
    /// At least one value, after `in` or `not in`.
    List(Vec<String>),
    /// No value: `exists` and `not exists` only test whether the label is set.
    Exists,
}

/// The text is not a constraint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "use {0:?} as a constraint: write KEY==VALUE or KEY!=VALUE, as in node.role==worker, or KEY [not] in (A, B), or KEY \
     [not] exists"
)]
pub struct ConstraintError(String);

/// Identifies the nodes that have the same labels, engine labels, role and platform. For a key that
/// [`NodeClass::determines`], all nodes of a class have the same value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeClass([u64; 2]);

impl NodeClass {
    /// Returns the class of a node. The hash is cryptographic, because a node chooses its own
    /// engine labels and must not be able to join the class of other nodes.
    #[must_use]
    pub fn of(node: &Node) -> Self {
        let (labels, description) = (&node.spec.labels, &node.description);
        let hash =
            Sha256::digest(format!("{:?}", (labels, &description.engine_labels, node.role, &description.platform)));
        let (words, _) = hash.as_chunks();
        Self([u64::from_le_bytes(words[0]), u64::from_le_bytes(words[1])])
    }

    /// Returns whether the class of a node determines its value for the key of a constraint or of a
    /// placement preference.
    #[must_use]
    pub fn determines(key: &str) -> bool {
        !matches!(attribute(key), Some(Attribute::Id | Attribute::Hostname | Attribute::Ip))
    }
}

/// The node property that a constraint tests. The key of the constraint selects this property.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attribute<'a> {
    Id,
    Hostname,
    Ip,
    Role,
    Os,
    Arch,
    Label(&'a str),
    EngineLabel(&'a str),
}

impl Constraint {
    /// Returns the constraint `key==value` or `key!=value`.
    #[must_use]
    pub fn new(key: &str, equal: bool, value: &str) -> Self {
        Self::with_operand(key.to_owned(), equal, Operand::Value(value.to_owned()))
    }

    pub(crate) const fn with_operand(key: String, equal: bool, operand: Operand) -> Self {
        Self { key, equal, operand, spelling: None }
    }

    /// Returns the user's text, or `None` if it has the standard form.
    #[must_use]
    pub fn spelling(&self) -> Option<&str> {
        self.spelling.as_deref()
    }

    /// Returns the values with which the property is compared.
    #[must_use]
    pub fn values(&self) -> &[String] {
        match &self.operand {
            Operand::Value(value) => std::slice::from_ref(value),
            Operand::List(values) => values,
            Operand::Exists => &[],
        }
    }

    /// Checks that the key and the values of the constraint are valid.
    ///
    /// # Errors
    /// Returns a description of the violated rule.
    pub fn check(&self) -> Result<(), &'static str> {
        let any = |is_wrong: fn(&str) -> bool| self.values().iter().any(|value| is_wrong(value.trim()));
        match attribute(&self.key) {
            None | Some(Attribute::Label("") | Attribute::EngineLabel("")) => Err(
                "the key must be node.id, node.hostname, node.ip, node.role, node.platform.os, node.platform.arch, \
                 node.labels.<name> or engine.labels.<name>",
            ),
            _ if any(|value| value.starts_with('=')) => Err("the operator is == or !="),
            _ if any(|value| value.contains("&&") || value.contains("||")) => {
                Err("it has no && and no ||; give several constraints, or write KEY in (A, B)")
            }
            Some(Attribute::Label(_) | Attribute::EngineLabel(_)) => Ok(()),
            _ if self.operand == Operand::Exists => Err("every node has this property; only a label can be missing"),
            _ if any(str::is_empty) => Err("it needs a value"),
            Some(Attribute::Role) if any(|value| !["worker", "manager"].contains(&&*value.to_ascii_lowercase())) => {
                Err("the role of a node is worker or manager")
            }
            Some(Attribute::Ip) if any(|value| value.parse::<IpNet>().is_err() && value.parse::<IpAddr>().is_err()) => {
                Err("give an IP address or a network, as in 10.0.0.0/24")
            }
            Some(_) => Ok(()),
        }
    }

    /// Returns whether this constraint contradicts `other`, so that no node can satisfy both.
    #[must_use]
    pub fn excludes(&self, other: &Self) -> bool {
        if !self.equal || self.key != other.key {
            return false;
        }
        let covers = |listed: &str, value: &str| match attribute(&self.key) {
            Some(Attribute::Arch) => architecture(listed).eq_ignore_ascii_case(architecture(value)),
            // Two blocks of addresses either are disjoint, or one contains the other.
            Some(Attribute::Ip) => parse_block(listed)
                .zip(parse_block(value))
                .is_some_and(|(listed, value)| listed.contains(&value) || (other.equal && value.contains(&listed))),
            _ => listed.eq_ignore_ascii_case(value),
        };
        let is_listed = |value: &String| other.values().iter().any(|listed| covers(listed, value));
        match (&self.operand, &other.operand) {
            (_, Operand::Exists) => !other.equal && !self.values().iter().any(String::is_empty),
            (Operand::Exists, _) => false,
            _ => self.values().iter().all(|value| is_listed(value) != other.equal),
        }
    }

    /// Returns whether a node with this role can satisfy the constraint.
    #[must_use]
    pub fn admits_role(&self, role: NodeRole) -> bool {
        let is_listed = self.values().iter().any(|value| value.eq_ignore_ascii_case(role.name()));
        attribute(&self.key) != Some(Attribute::Role) || is_listed == self.equal
    }

    /// Returns whether a node with this platform can satisfy the constraint. An empty platform
    /// field matches any value.
    #[must_use]
    pub fn admits_platform(&self, platform: &Platform) -> bool {
        let own = match attribute(&self.key) {
            Some(Attribute::Os) => platform.os.as_str(),
            Some(Attribute::Arch) => architecture(&platform.architecture),
            _ => return true,
        };
        own.is_empty() || self.values().iter().any(|value| architecture(value).eq_ignore_ascii_case(own)) == self.equal
    }

    /// Returns whether the node satisfies the constraint. In a comparison, a missing label counts
    /// as an empty string. So a node without the label `zone` satisfies `node.labels.zone != a`. No
    /// node satisfies a constraint with an invalid key.
    #[must_use]
    pub fn holds(&self, node: &Node) -> bool {
        let Some(attribute) = attribute(&self.key) else { return false };
        let is_match = match (&self.operand, attribute) {
            (Operand::Value(value), _) => matches(attribute, value, node),
            (Operand::List(values), _) => values.iter().any(|value| matches(attribute, value, node)),
            (Operand::Exists, Attribute::Label(name)) => node.spec.labels.contains_key(name),
            (Operand::Exists, Attribute::EngineLabel(name)) => node.description.engine_labels.contains_key(name),
            (Operand::Exists, _) => true,
        };
        is_match == self.equal
    }
}

impl FromStr for Constraint {
    type Err = ConstraintError;

    fn from_str(text: &str) -> Result<Self, ConstraintError> {
        let trimmed = text.trim();
        let end = trimmed.find(|c: char| c.is_whitespace() || c == '=' || c == '!').unwrap_or(trimmed.len());
        let (key, rest) = trimmed.split_at(end);
        let condition = read_condition(rest.trim_start()).filter(|_| !key.is_empty());
        let (equal, operand) = condition.ok_or_else(|| ConstraintError(text.to_owned()))?;
        let plain = Self::with_operand(key.to_owned(), equal, operand);
        Ok(Self { spelling: (plain.to_string() != text).then(|| text.to_owned()), ..plain })
    }
}

/// Parses the operator and the operand that follow a constraint's key.
fn read_condition(text: &str) -> Option<(bool, Operand)> {
    for (operator, equal) in [("==", true), ("!=", false)] {
        if let Some(value) = text.strip_prefix(operator) {
            return Some((equal, Operand::Value(value.trim().to_owned())));
        }
    }
    let (equal, text) = text.strip_prefix("not ").map_or((true, text), |rest| (false, rest.trim_start()));
    if text == "exists" {
        return Some((equal, Operand::Exists));
    }
    let list = text.strip_prefix("in")?.trim_start().strip_prefix('(')?.strip_suffix(')')?;
    let values: Vec<String> = list.split(',').map(|value| value.trim().to_owned()).collect();
    (!values.iter().any(String::is_empty)).then_some((equal, Operand::List(values)))
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (key, not) = (&self.key, if self.equal { "" } else { "not " });
        match &self.operand {
            Operand::Value(value) => write!(f, "{key}{}{value}", if self.equal { "==" } else { "!=" }),
            Operand::List(values) => write!(f, "{key} {not}in ({})", values.join(", ")),
            Operand::Exists => write!(f, "{key} {not}exists"),
        }
    }
}

/// Returns the node's value for a key such as `node.labels.zone`, or an empty string if there is no
/// value. A key without a known prefix is treated as a node label name.
#[must_use]
pub fn label_of<'a>(key: &str, node: &'a Node) -> &'a str {
    let labels = match attribute(key) {
        Some(Attribute::Label(name)) => node.spec.labels.get(name),
        Some(Attribute::EngineLabel(name)) => node.description.engine_labels.get(name),
        Some(Attribute::Hostname) => Some(&node.description.hostname),
        Some(_) => None,
        None => node.spec.labels.get(key),
    };
    labels.map_or("", String::as_str)
}

fn attribute(key: &str) -> Option<Attribute<'_>> {
    match key {
        "node.id" => Some(Attribute::Id),
        "node.hostname" => Some(Attribute::Hostname),
        "node.ip" => Some(Attribute::Ip),
        "node.role" => Some(Attribute::Role),
        "node.platform.os" => Some(Attribute::Os),
        "node.platform.arch" => Some(Attribute::Arch),
        _ => label_attribute(key),
    }
}

fn label_attribute(key: &str) -> Option<Attribute<'_>> {
    let node = key.strip_prefix("node.labels.").map(Attribute::Label);
    node.or_else(|| key.strip_prefix("engine.labels.").map(Attribute::EngineLabel))
}

fn matches(attribute: Attribute<'_>, value: &str, node: &Node) -> bool {
    let same = |is: &str| is.eq_ignore_ascii_case(value);
    let label = |found: Option<&String>| same(found.map_or("", String::as_str));
    match attribute {
        Attribute::Id => same(&node.id.to_string()),
        Attribute::Hostname => same(&node.description.hostname),
        Attribute::Ip => within(value, &node.status.address),
        Attribute::Role => same(node.role.name()),
        Attribute::Os => same(&node.description.platform.os),
        Attribute::Arch => {
            architecture(&node.description.platform.architecture).eq_ignore_ascii_case(architecture(value))
        }
        Attribute::Label(name) => label(node.spec.labels.get(name)),
        Attribute::EngineLabel(name) => label(node.description.engine_labels.get(name)),
    }
}

/// Returns the kernel's name of an architecture. For example, an image says `amd64`, but the kernel
/// says `x86_64`.
pub(super) fn architecture(name: &str) -> &str {
    let known = [("amd64", "x86_64"), ("arm64", "aarch64"), ("386", "x86"), ("ppc64le", "powerpc64")];
    known.iter().find(|(alias, _)| alias.eq_ignore_ascii_case(name)).map_or(name, |&(_, canonical)| canonical)
}

/// Returns whether `address`, with or without a port, belongs to `block`. `block` is one address or
/// a network such as `10.0.0.0/8`.
fn within(block: &str, address: &str) -> bool {
    parse_block(block).zip(parse_ip(address)).is_some_and(|(block, ip)| block.contains(&ip))
}

fn parse_block(block: &str) -> Option<IpNet> {
    block.parse().ok().or_else(|| parse_ip(block).map(IpNet::from))
}

fn parse_ip(address: &str) -> Option<IpAddr> {
    let with_port = || address.parse::<SocketAddr>().ok().map(|a| a.ip());
    address.parse().ok().or_else(with_port)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::model::{Availability, Meta, NodeDescription, NodeId, NodeSpec, NodeState, NodeStatus, Platform};

    fn node() -> Node {
        let labels = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
        Node {
            id: NodeId::new(7),
            meta: Meta::default(),
            spec: NodeSpec {
                name: String::new(),
                labels: labels("zone", "East"),
                availability: Availability::Active,
                role: NodeRole::Worker,
            },
            description: NodeDescription {
                hostname: "bee1".to_owned(),
                platform: Platform { os: "linux".to_owned(), architecture: "x86_64".to_owned() },
                engine_labels: labels("disk", "ssd"),
                ..NodeDescription::default()
            },
            status: NodeStatus::new(NodeState::Ready, "", "10.1.2.3:2377"),
            role: NodeRole::Worker,
            manager: None,
            certificate: String::new(),
            proven_key: None,
        }
    }

    fn holds(key: &str, equal: bool, value: &str) -> bool {
        Constraint::new(key, equal, value).holds(&node())
    }

    #[test]
    fn constraints_on_addresses_and_architectures_can_exclude_each_other() {
        let table = [
            ("node.ip==10.0.0.1", "node.ip==10.0.0.2", true),
            ("node.ip==10.0.0.0/8", "node.ip!=10.0.0.0/7", true),
            ("node.ip==10.0.0.0/8", "node.ip!=10.0.0.0/9", false),
            ("node.ip==10.0.0.0/8", "node.ip==10.0.0.1", false),
            ("node.ip==10.0.0.1", "node.ip==10.0.0.0/8", false),
            ("node.platform.arch==amd64", "node.platform.arch==x86_64", false),
            ("node.platform.arch==amd64", "node.platform.arch!=x86_64", true),
            ("node.platform.arch==amd64", "node.platform.arch==arm64", true),
        ];
        for (first, second, excludes) in table {
            let [a, b] = [first, second].map(|text| text.parse::<Constraint>().unwrap());
            assert_eq!(a.excludes(&b), excludes, "{first}, {second}");
        }
    }

    #[test]
    fn constraint_with_a_foreign_operator_is_refused() {
        for text in ["node.labels.a===b", "node.labels.a==b && node.labels.c==d", "node.hostname==a||b"] {
            assert!(text.parse::<Constraint>().unwrap().check().is_err(), "{text}");
        }
    }

    #[test]
    fn constraint_is_case_insensitive() {
        let id = NodeId::new(7).to_string();
        let table = [
            ("node.id", id.as_str()),
            ("node.hostname", "BEE1"),
            ("node.role", "Worker"),
            ("node.platform.os", "Linux"),
            ("node.platform.arch", "x86_64"),
            ("node.platform.arch", "amd64"),
            ("node.labels.zone", "east"),
            ("engine.labels.disk", "SSD"),
        ];
        for (key, value) in table {
            assert!(holds(key, true, value), "{key}=={value}");
            assert!(!holds(key, false, value), "{key}!={value}");
            assert!(!holds(key, true, "other"), "{key}==other");
            assert!(holds(key, false, "other"), "{key}!=other");
        }
    }

    #[test]
    fn node_ip_constraint_accepts_an_address_or_a_network() {
        let table = [
            ("10.1.2.3", true),
            ("10.1.2.4", false),
            ("10.1.0.0/16", true),
            ("10.2.0.0/16", false),
            ("0.0.0.0/0", true),
            ("10.1.2.3/32", true),
            ("10.1.0.0/33", false),
            ("fd00::/8", false),
            ("nonsense", false),
        ];
        for (block, expected) in table {
            assert_eq!(holds("node.ip", true, block), expected, "{block}");
        }
    }

    /// Docker Swarm's constraints support only `==` and `!=`.
    #[test]
    fn every_constraint_operator_is_supported() {
        let table = [
            ("node.labels.zone==east", true),
            ("node.labels.zone!=a b", true),
            ("node.labels.zone==a!=b", false),
            ("node.labels.zone==", false),
            ("node.labels.rack==", true),
            ("node.labels.zone!=", true),
            ("node.labels.zone in (west, EAST)", true),
            ("node.labels.zone not in (west, east)", false),
            ("node.labels.rack not in (r1)", true),
            ("node.ip in (10.9.0.0/16, 10.1.0.0/16)", true),
            ("engine.labels.disk exists", true),
            ("node.labels.disk exists", false),
            ("node.labels.disk not exists", true),
        ];
        for (text, expected) in table {
            let read: Constraint = text.parse().unwrap();
            assert_eq!((read.to_string().as_str(), read.check(), read.holds(&node())), (text, Ok(()), expected));
        }
        assert_eq!(" node.role  == worker ".parse(), Ok(Constraint::new("node.role", true, "worker")));
        for bad in ["", "a", "a=b", "==b", "a<b", "a in ()", "a in (b,)", "a in b", "a not", "a exists b"] {
            assert!(bad.parse::<Constraint>().is_err(), "{bad}");
        }
        for never in ["node.role exists", "node.hostname==", "node.role in (worker, boss)", "node.labels.==a"] {
            assert!(never.parse::<Constraint>().unwrap().check().is_err(), "{never}");
        }
    }

    #[test]
    fn constraint_treats_a_missing_label_as_an_empty_string() {
        assert!(holds("node.labels.rack", false, "r1"));
        assert!(!holds("node.labels.rack", true, "r1"));
        assert!(!holds("node.colour", true, "red"));
        assert!(!holds("node.colour", false, "red"));
    }
}
