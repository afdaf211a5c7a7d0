//! Prepares a project for printing. `docker stack` knows only the short syntax of some keys, so
//! these keys get it back where it can say the same.

use super::RELATIVE_KEY;
use crate::yaml::{Value, YamlNode};

/// Replaces the long syntax by the short syntax where `docker stack` needs this.
pub(super) fn shorten(document: &mut YamlNode) {
    for service in document.get_mut("services").map(YamlNode::children_mut).unwrap_or_default() {
        for mount in service.get_mut("volumes").map(YamlNode::children_mut).unwrap_or_default() {
            mount.remove(RELATIVE_KEY);
        }
        items(service, "ports", &["target", "published", "host_ip", "protocol"], port);
        items(service, "devices", &["source", "target", "permissions"], device);
        items(service, "env_file", &["path"], |file| Some(file.get("path")?.text()?.to_owned()));
        if let Some(dependencies) = service.get_mut("depends_on")
            && let Some(map) = dependencies.map().filter(|map| map.values().all(is_plain_dependency))
        {
            let names = map.iter().map(|(name, node)| YamlNode::from_text(&node.place, name));
            dependencies.value = Value::List(names.collect());
        }
    }
}

/// Replaces each item of a list that has only the given keys, and for which `short` returns a text.
fn items(service: &mut YamlNode, key: &str, keys: &[&str], short: fn(&YamlNode) -> Option<String>) {
    for item in service.get_mut(key).map(YamlNode::children_mut).unwrap_or_default() {
        if let Some(text) = short(item).filter(|_| has_only(item, keys)) {
            *item = YamlNode::from_text(&item.place, text);
        }
    }
}

fn has_only(node: &YamlNode, keys: &[&str]) -> bool {
    node.map().is_some_and(|map| map.keys().all(|key| keys.contains(&key.as_str())))
}

/// Returns the short syntax of a port that has an address or a range.
fn port(port: &YamlNode) -> Option<String> {
    let [target, published, address, protocol] =
        ["target", "published", "host_ip", "protocol"].map(|key| port.text_of(key));
    let address = match address {
        "" if !target.contains('-') && !published.contains('-') => return None,
        "" => String::new(),
        _ if address.parse::<std::net::Ipv6Addr>().is_ok() => format!("[{address}]:"),
        _ => format!("{address}:"),
    };
    let outside = if address.is_empty() && published.is_empty() { address } else { format!("{address}{published}:") };
    Some(format!("{outside}{target}/{}", if protocol.is_empty() { "tcp" } else { protocol }))
}

fn device(device: &YamlNode) -> Option<String> {
    let [source, target, permissions] = ["source", "target", "permissions"].map(|key| device.text_of(key));
    let parts = [source, if target == source { "" } else { target }, permissions];
    let given: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    given.iter().all(|part| !part.contains(':')).then(|| given.join(":"))
}

fn is_plain_dependency(dependency: &YamlNode) -> bool {
    has_only(dependency, &["condition", "required"])
        && matches!(dependency.text_of("condition"), "" | "service_started")
        && matches!(dependency.text_of("required"), "" | "true")
}
