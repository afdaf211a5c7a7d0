//! Merges the YAML trees of two Compose files. `extends` uses the same merge rules.

use std::collections::{BTreeMap, BTreeSet};

use crate::yaml::{MergeTag, Value, YamlNode};

/// Merges `later` into `earlier`. `key` is the YAML key to which both values belong.
///
/// The result keeps the YAML tags, because it may be merged again. For example, a service with
/// `!reset` is first merged with the service that it `extends`, and then with the earlier files.
/// The reset must apply in both merges. [`remove_resets`] removes the tagged values at the end.
pub(super) fn merge(earlier: &mut YamlNode, later: YamlNode, key: &str) {
    let is_replaced = later.tag != MergeTag::Merge || earlier.tag == MergeTag::Reset;
    if is_replaced || (key == "logging" && has_other_driver(earlier, &later)) {
        *earlier = later;
        return;
    }
    match (&mut earlier.value, later.value) {
        (Value::Map(map), Value::Map(entries)) => {
            for (key, node) in entries {
                match map.get_mut(&key) {
                    Some(existing) => merge(existing, node, &key),
                    None => drop(map.insert(key, node)),
                }
            }
        }
        (Value::List(items), Value::List(more)) if !matches!(key, "command" | "entrypoint" | "test" | "http") => {
            append(items, more, key);
        }
        (Value::Map(_) | Value::List(_), Value::Null) if !matches!(key, "command" | "entrypoint") => {}
        (_, value) => *earlier = YamlNode { value, place: later.place, tag: earlier.tag },
    }
}

/// Returns whether the later file selects a different log driver. In that case, the earlier
/// driver's options no longer apply.
fn has_other_driver(earlier: &YamlNode, later: &YamlNode) -> bool {
    let (before, after) = (earlier.text_of("driver"), later.text_of("driver"));
    !before.is_empty() && !after.is_empty() && before != after
}

/// Appends items to a list. An item replaces an earlier item with the same identity. The subnets of a
/// network (`ipam.config`) are different: only those of the later list remain, and are merged.
fn append(items: &mut Vec<YamlNode>, more: Vec<YamlNode>, key: &str) {
    if key == "config" && !more.is_empty() {
        let later: BTreeSet<_> = more.iter().filter_map(|item| identity(item, key)).collect();
        items.retain(|item| identity(item, key).is_some_and(|subnet| later.contains(&subnet)));
    }
    let positions: BTreeMap<String, usize> =
        items.iter().enumerate().filter_map(|(position, item)| Some((identity(item, key)?, position))).collect();
    for item in more {
        match identity(&item, key).and_then(|identity| positions.get(&identity)) {
            Some(&position) if key == "config" => merge(&mut items[position], item, ""),
            Some(&position) => items[position] = item,
            None => items.push(item),
        }
    }
}

/// Returns the identity of a list item. Items with the same identity are duplicates. Returns `None`
/// if the item is always appended.
fn identity(item: &YamlNode, key: &str) -> Option<String> {
    let or = |key, default| Some(item.text_of(key)).filter(|text| !text.is_empty()).unwrap_or(default);
    let target = or("target", item.text_of("source"));
    match (item.text(), key) {
        (Some(text), "tmpfs") => text.split(':').next().map(str::to_owned),
        (Some(text), _) => Some(text.to_owned()),
        (None, "env_file") => Some(item.text_of("path").to_owned()),
        (None, "config") => item.get("subnet")?.text().map(str::to_owned),
        (None, "volumes" | "devices") => Some(target.to_owned()),
        // A relative target is relative to `/run/secrets/`. Strip this prefix, so that an absolute
        // and a relative path to the same file compare equal.
        (None, "secrets") => Some(target.strip_prefix("/run/secrets/").unwrap_or(target).to_owned()),
        (None, "configs") => Some(target.trim_start_matches('/').to_owned()),
        (None, "ports") => {
            // A published number can have only one target, so the later file decides.
            let target = if ["", "0"].contains(&item.text_of("published")) { item.text_of("target") } else { "" };
            Some([or("host_ip", "0.0.0.0"), or("published", ""), target, or("protocol", "tcp")].join(" "))
        }
        (None, _) => None,
    }
}

/// Removes all values that have the tag `!reset`.
pub(super) fn remove_resets(node: &mut YamlNode) {
    match &mut node.value {
        Value::Map(map) => map.retain(|_, child| child.tag != MergeTag::Reset),
        Value::List(items) => items.retain(|child| child.tag != MergeTag::Reset),
        Value::Null | Value::Text { .. } => {}
    }
    node.children_mut().into_iter().for_each(remove_resets);
}
