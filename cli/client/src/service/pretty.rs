//! Creates the text of `service inspect --pretty`. This file does no I/O.

use std::time::Duration;

use serde_json::Value;

use crate::format::units::{binary_size, go_duration};

/// Converts the JSON of a service to human-readable text.
pub(super) fn pretty(service: &Value) -> String {
    let spec = &service["Spec"];
    let task = &spec["TaskTemplate"];
    let mut lines = vec![format!("\nID:\t\t{}", word(&service["ID"])), format!("Name:\t\t{}", word(&spec["Name"]))];
    labels(&mut lines, &spec["Labels"]);
    super::pretty_placement::mode(&mut lines, spec);
    autoscale(&mut lines, &spec["Autoscale"]);
    update_status(&mut lines, &service["UpdateStatus"]);
    placement(&mut lines, &task["Placement"]);
    super::pretty_placement::rules(&mut lines, task);
    update(&mut lines, "Update", &spec["UpdateConfig"]);
    update(&mut lines, "Rollback", &spec["RollbackConfig"]);
    if !spec["MinAvailable"].is_null() {
        lines.push(format!("Min Available:\t{}", word(&spec["MinAvailable"])));
    }
    if !task["StopAfter"].is_null() {
        lines.push(format!("On Disconnect:\tstop after {}", span(&task["StopAfter"])));
    }
    container(&mut lines, &task["ContainerSpec"]);
    super::pretty_container::options(&mut lines, task);
    resources(&mut lines, &task["Resources"]);
    lines.push(format!("Endpoint Mode:\t{}", word(&spec["EndpointSpec"]["Mode"])));
    ports(&mut lines, &service["Endpoint"]["Ports"]);
    lines.extend(items(&spec["Routes"]).map(|route| format!("Route:\t\t{}", word(route))));
    lines.join("\n") + "\n"
}

/// Returns the content of a JSON string. Any other value is formatted as JSON.
pub(crate) fn word(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Adds one line for each label.
pub(crate) fn labels(lines: &mut Vec<String>, labels: &Value) {
    if let Some(labels) = labels.as_object().filter(|labels| !labels.is_empty()) {
        lines.push("Labels:".to_owned());
        lines.extend(labels.iter().map(|(key, value)| format!(" {key}={}", word(value))));
    }
}

fn autoscale(lines: &mut Vec<String>, part: &Value) {
    if part.is_null() {
        return;
    }
    lines.push(format!("Autoscale:\t{} to {} replicas", word(&part["MinReplicas"]), word(&part["MaxReplicas"])));
    for (field, label, unit) in
        [("CPUPercent", "CPU:\t", "%"), ("MemoryPercent", "Memory:", "%"), ("Metric", "Metric:", "")]
    {
        if !part[field].is_null() {
            lines.push(format!(" {label}\t{}{unit}", word(&part[field])));
        }
    }
    lines.push(format!(" Quiet period:\t{}", span(&part["QuietPeriod"])));
}

fn update_status(lines: &mut Vec<String>, status: &Value) {
    if status.is_null() {
        return;
    }
    lines.push("UpdateStatus:".to_owned());
    lines.push(format!(" State:\t\t{}", word(&status["State"])));
    lines.push(format!(" Started:\t{}", word(&status["StartedAt"])));
    if !status["CompletedAt"].is_null() {
        lines.push(format!(" Completed:\t{}", word(&status["CompletedAt"])));
    }
    lines.push(format!(" Message:\t{}", word(&status["Message"])));
}

fn placement(lines: &mut Vec<String>, part: &Value) {
    lines.push("Placement:".to_owned());
    if let Some(list) = part["Constraints"].as_array() {
        lines.push(format!(" Constraints:\t[{}]", list.iter().map(word).collect::<Vec<_>>().join(" ")));
    }
    for preference in items(&part["Preferences"]) {
        lines.push(format!(" Preference:\tspread={}", word(&preference["Spread"]["SpreadDescriptor"])));
    }
    if !part["MaxReplicas"].is_null() {
        lines.push(format!(" Max Replicas Per Node:\t{}", word(&part["MaxReplicas"])));
    }
}

fn update(lines: &mut Vec<String>, kind: &str, part: &Value) {
    if part.is_null() {
        return;
    }
    lines.push(format!("{kind}Config:"));
    lines.push(format!(" Parallelism:\t{}", word(&part["Parallelism"])));
    if part["Delay"] != 0 {
        lines.push(format!(" Delay:\t\t{}", span(&part["Delay"])));
    }
    lines.push(format!(" On failure:\t{}", word(&part["FailureAction"])));
    lines.push(format!(" Monitoring Period: {}", span(&part["Monitor"])));
    lines.push(format!(" Max failure ratio: {}", word(&part["MaxFailureRatio"])));
    lines.push(format!(" {kind} order:\t{}", word(&part["Order"])));
}

fn container(lines: &mut Vec<String>, spec: &Value) {
    lines.push("ContainerSpec:".to_owned());
    lines.push(format!(" Image:\t\t{}", word(&spec["Image"])));
    let lists = [("Command", "Command:\t"), ("Args", "Args:\t\t"), ("Env", "Env:\t\t")];
    for (field, label) in lists {
        if let Some(items) = spec[field].as_array() {
            lines.push(format!(" {label}{} ", items.iter().map(word).collect::<Vec<_>>().join(" ")));
        }
    }
    for (field, label) in [("Dir", "Dir:\t\t"), ("User", "User:\t\t")] {
        if !spec[field].is_null() {
            lines.push(format!(" {label}{}", word(&spec[field])));
        }
    }
}

fn resources(lines: &mut Vec<String>, part: &Value) {
    lines.push("Resources:".to_owned());
    for group in ["Reservations", "Limits"] {
        let amounts = &part[group];
        if amounts.as_object().is_none_or(|amounts| amounts.values().all(Value::is_null)) {
            continue;
        }
        lines.push(format!(" {group}:"));
        if let Some(nanos) = amounts["NanoCPUs"].as_u64() {
            lines.push(format!("  CPU:\t\t{}", cpus(nanos)));
        }
        if let Some(bytes) = amounts["MemoryBytes"].as_u64() {
            lines.push(format!("  Memory:\t{}", binary_size(bytes)));
        }
        if let Some(pids) = amounts["Pids"].as_u64() {
            lines.push(format!("  Pids:\t\t{pids}"));
        }
    }
}

fn ports(lines: &mut Vec<String>, ports: &Value) {
    let Some(ports) = ports.as_array() else { return };
    lines.push("Ports:".to_owned());
    for port in ports {
        lines.push(format!(" PublishedPort = {}", word(&port["PublishedPort"])));
        lines.push(format!("  Protocol = {}", word(&port["Protocol"])));
        lines.push(format!("  TargetPort = {}", word(&port["TargetPort"])));
        lines.push(format!("  PublishMode = {}", word(&port["PublishMode"])));
    }
}

pub(super) fn span(nanos: &Value) -> String {
    go_duration(Duration::from_nanos(nanos.as_u64().unwrap_or(0)))
}

/// Converts billionths of a CPU to a decimal number.
pub(crate) fn cpus(nanos: u64) -> String {
    skep_common::decimal::format(nanos, 9)
}

/// Returns the items of a list. Any other value has none.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pretty_output_of_a_service_does_not_contain_empty_fields() {
        let service = json!({
            "ID": "abc",
            "Spec": {
                "Name": "web", "Labels": {},
                "Mode": {"Replicated": {"Replicas": 3}, "Global": null},
                "TaskTemplate": {
                    "ContainerSpec": {"Image": "busybox", "Args": ["sleep", "1"]},
                    "Resources": {"Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 67_108_864}, "Reservations": {"NanoCPUs": null}},
                    "Placement": {"Constraints": ["node.role==worker"]},
                },
                "UpdateConfig": {
                    "Parallelism": 1, "Delay": 0, "FailureAction": "pause", "Monitor": 5_000_000_000_u64,
                    "MaxFailureRatio": 0, "Order": "stop-first",
                },
                "EndpointSpec": {"Mode": "vip"},
            },
            "Endpoint": {"Ports": [{"PublishedPort": 8080, "Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"}]},
        });
        let wanted = "\nID:\t\tabc\nName:\t\tweb\nService Mode:\tReplicated\n Replicas:\t3\nPlacement:\n \
                      Constraints:\t[node.role==worker]\nUpdateConfig:\n Parallelism:\t1\n On failure:\tpause\n \
                      Monitoring Period: 5s\n Max failure ratio: 0\n Update order:\tstop-first\n\
                      ContainerSpec:\n Image:\t\tbusybox\n Args:\t\tsleep 1 \nResources:\n Limits:\n  CPU:\t\t0.5\n  \
                      Memory:\t64MiB\nEndpoint Mode:\tvip\nPorts:\n PublishedPort = 8080\n  Protocol = tcp\n  \
                      TargetPort = 80\n  PublishMode = ingress\n";
        assert_eq!(pretty(&service), wanted);
    }
}
