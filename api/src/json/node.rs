//! Converts nodes to the JSON of Docker's API, and reads the spec of a node.

use std::time::Duration;

use serde_json::{Value, json};
use skep_common::duration::go_duration;
use skep_proto::pb;
use skep_proto::pb::Availability::{Active, Drain, Pause};

use super::body::{JsonBody, bodies, or_empty};
use super::fields::{BodyError, TextMap, choice};
use super::parts::{or_null, with_meta};
use super::spec::generic_resources;

bodies! {
    /// The spec of a node.
    pub struct NodeSpecBody for spec: pb::NodeSpec {
        name: String | null = name,
        /// The labels that users have set.
        pub labels: TextMap = labels,
        role: String => role_word(spec.role).to_owned(),
        /// `active`, `pause` or `drain`.
        pub availability: String => availability_word(spec.availability).to_owned(),
    }
}

impl NodeSpecBody {
    /// Returns the spec for the managers.
    ///
    /// # Errors
    /// If the role or the availability is missing or unknown.
    pub fn into_spec(self) -> Result<pb::NodeSpec, BodyError> {
        if self.role.is_empty() || self.availability.is_empty() {
            return Err(BodyError::new("the spec of a node needs a Role and an Availability"));
        }
        let role = choice("Role", &self.role, &[("worker", pb::NodeRole::Worker), ("manager", pb::NodeRole::Manager)])?;
        let availability = availability(&self.availability)?;
        Ok(pb::NodeSpec { availability: availability.into(), role: role.into(), ..self.to_message() })
    }
}

pub(super) fn availability(word: &str) -> Result<pb::Availability, BodyError> {
    choice("Availability", word, &[("active", Active), ("pause", Pause), ("drain", Drain)])
}

/// Returns a node as `node inspect` shows it.
pub fn node(entry: &pb::NodeEntry) -> Value {
    let node = entry.node.clone().unwrap_or_default();
    let status = node.status.clone().unwrap_or_default();
    let about = node.description.clone().unwrap_or_default();
    let fields = json!({
        "Spec": or_empty::<NodeSpecBody>(&node.spec),
        "Description": description(&about),
        "Status": {
            "State": state_word(status.state),
            "Message": or_null(if status.message.is_empty() { &about.trouble } else { &status.message }),
            "Addr": status.address,
            "ClockSkew": entry.clock_ahead_ms.map_or(Value::Null, |ms| clock_skew(ms).into()),
        },
        "ManagerStatus": node.manager.as_ref().map_or(Value::Null, |manager| self::manager(entry, manager)),
    });
    with_meta(node.meta.as_ref(), fields)
}

fn description(part: &pb::NodeDescription) -> Value {
    let platform = part.platform.clone().unwrap_or_default();
    let resources = part.resources.unwrap_or_default();
    json!({
        "Hostname": part.hostname,
        "Platform": {"Architecture": platform.architecture, "OS": platform.os},
        "Resources": {
            "NanoCPUs": resources.nano_cpus,
            "MemoryBytes": resources.memory_bytes,
            "GenericResources": or_null(generic_resources(&part.generic_resources)),
        },
        "Engine": {"EngineVersion": part.engine_version, "Labels": or_null(&part.engine_labels)},
    })
}

fn manager(entry: &pb::NodeEntry, manager: &pb::ManagerStatus) -> Value {
    json!({
        "Leader": or_null(entry.leader),
        "Reachability": if entry.reachable { "reachable" } else { "unreachable" },
        "Addr": manager.address,
    })
}

/// Returns the difference between the node's clock and the leader's clock, rounded to a tenth of a
/// second: `+12.3s` if the node's clock is ahead, `-10m0s` if it is behind.
pub fn clock_skew(ahead_ms: i64) -> String {
    let tenths = (ahead_ms.unsigned_abs() + 50) / 100;
    let sign = if ahead_ms < 0 && tenths > 0 { '-' } else { '+' };
    format!("{sign}{}", go_duration(Duration::from_millis(tenths * 100)))
}

/// Returns the name of a role.
pub fn role_word(role: i32) -> &'static str {
    match pb::NodeRole::try_from(role) {
        Ok(pb::NodeRole::Worker) => "worker",
        Ok(pb::NodeRole::Manager) => "manager",
        _ => "unknown",
    }
}

/// Returns the name of a node availability, such as `drain`.
pub fn availability_word(availability: i32) -> &'static str {
    match pb::Availability::try_from(availability) {
        Ok(Active) => "active",
        Ok(Pause) => "pause",
        Ok(Drain) => "drain",
        _ => "unknown",
    }
}

/// Returns the name of a node's state.
pub fn state_word(state: i32) -> &'static str {
    match pb::NodeState::try_from(state) {
        Ok(pb::NodeState::Ready) => "ready",
        Ok(pb::NodeState::Down) => "down",
        Ok(pb::NodeState::Disconnected) => "disconnected",
        _ => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_is_formatted_like_a_go_duration() {
        let shown = [-20, 250, 12_340, -600_000, 3_661_000].map(clock_skew);
        assert_eq!(shown, ["+0s", "+300ms", "+12.3s", "-10m0s", "+1h1m1s"]);
    }

    #[test]
    fn node_json_has_the_same_fields_as_in_docker() {
        let inner = pb::Node {
            spec: Some(pb::NodeSpec { name: "first".into(), availability: 1, role: 2, ..Default::default() }),
            description: Some(pb::NodeDescription {
                hostname: "vm".into(),
                resources: Some(pb::Resources { nano_cpus: 2_000_000_000, memory_bytes: 9, pids: 0 }),
                ..Default::default()
            }),
            status: Some(pb::NodeStatus { state: 1, address: "10.98.0.3".into(), ..Default::default() }),
            manager: Some(pb::ManagerStatus { raft_id: 1, address: "10.98.0.3:2377".into() }),
            ..Default::default()
        };
        let shown = node(&pb::NodeEntry {
            node: Some(inner),
            leader: true,
            reachable: true,
            self_: true,
            ..Default::default()
        });
        let cases = [
            ("/Spec/Name", json!("first")),
            ("/Spec/Role", json!("manager")),
            ("/Spec/Availability", json!("active")),
            ("/Description/Hostname", json!("vm")),
            ("/Description/Resources/NanoCPUs", json!(2_000_000_000_u64)),
            ("/Status/State", json!("ready")),
            ("/Status/Addr", json!("10.98.0.3")),
            ("/ManagerStatus/Leader", json!(true)),
            ("/ManagerStatus/Reachability", json!("reachable")),
            ("/ManagerStatus/Addr", json!("10.98.0.3:2377")),
        ];
        for (path, wanted) in cases {
            assert_eq!(shown.pointer(path), Some(&wanted), "{path}");
        }
    }
}
