//! Creates the lines of `service inspect --pretty` for service modes, jobs and Skep's own placement
//! rules. This file does no I/O.

use serde_json::Value;

use super::pretty::{items, span, word};

/// Adds the mode of a service, and the settings of a job.
pub(super) fn mode(lines: &mut Vec<String>, spec: &Value) {
    let names = [("Global", "Global"), ("ReplicatedJob", "Replicated Job"), ("GlobalJob", "Global Job")];
    let name = names.into_iter().find(|(key, _)| !spec["Mode"][*key].is_null()).map_or("Replicated", |(_, name)| name);
    lines.push(format!("Service Mode:\t{name}"));
    add(lines, &spec["Mode"]["Replicated"], word, &[("Replicas", "Replicas")]);
    let numbers = [("TotalCompletions", "Completions"), ("MaxConcurrent", "Max Concurrent")];
    add(lines, &spec["Mode"]["ReplicatedJob"], word, &numbers);
    let words = [
        ("Schedule", "Schedule"),
        ("Timezone", "Time Zone"),
        ("MissedRuns", "Missed Runs"),
        ("ConcurrencyPolicy", "Concurrency"),
        ("BackoffLimit", "Back-off Limit"),
        ("History", "Kept Runs"),
    ];
    add(lines, &spec["JobConfig"], word, &words);
    add(lines, &spec["JobConfig"], span, &[("TimeLimit", "Time Limit"), ("RemoveAfter", "Remove After")]);
}

/// Adds the lines for Skep's own placement rules, which Docker does not have.
pub(super) fn rules(lines: &mut Vec<String>, task: &Value) {
    let part = &task["Placement"];
    lines.extend(items(&part["PreferredConstraints"]).map(|rule| format!(" Soft Constraint:\t{}", word(rule))));
    for rule in items(&part["Affinities"]) {
        let kind = if rule["Anti"] == true { "Anti-Affinity" } else { "Affinity" };
        lines.push(format!(" {kind}:\t{}{}", word(&rule["Service"]), if rule["Soft"] == true { ":soft" } else { "" }));
    }
    for platform in items(&part["Platforms"]) {
        let architecture = platform["Architecture"].as_str().unwrap_or("*");
        lines.push(format!(" Platform:\t{}/{architecture}", word(&platform["OS"])));
    }
    lines.extend(generic_resources(&task["Resources"]["Reservations"]));
    add(lines, part, word, &[("Strategy", "Strategy"), ("Priority", "Priority")]);
    add(lines, part, span, &[("VolumeMoveAfter", "Start Without Data After"), ("RebalanceEvery", "Rebalance Every")]);
}

/// Returns one line for each generic resource of a node or a reservation.
pub(crate) fn generic_resources(resources: &Value) -> impl Iterator<Item = String> {
    items(&resources["GenericResources"]).map(|entry| {
        let part =
            entry.get("NamedResourceSpec").filter(|part| !part.is_null()).unwrap_or(&entry["DiscreteResourceSpec"]);
        format!(" Generic Resource:\t{}={}", word(&part["Kind"]), word(&part["Value"]))
    })
}

/// Adds one line for each field that is set. Each field is given as a key and a label.
fn add(lines: &mut Vec<String>, part: &Value, show: fn(&Value) -> String, fields: &[(&str, &str)]) {
    let set = fields.iter().filter(|(key, _)| !part[*key].is_null());
    lines.extend(set.map(|(key, label)| format!(" {label}:\t{}", show(&part[*key]))));
}
