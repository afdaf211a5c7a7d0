//! Writes the script for the node labels, networks and configs that belong to no single stack. Also
//! reports on the secrets and on the settings of the swarm.

use serde_json::Value;
use skep_wire::bodies::NetworkResource;

use super::networks::{NODE_NETWORKS, OverlaySettings};
use super::stack::{decoded, own_labels};
use super::swarm::{DockerStacks, Export};
use super::text::{SafeNames, shell_line};
use crate::migrate::model::{DockerSwarm, Labels, items, text};
use crate::migrate::report::MigrationReport;

pub(super) const SCRIPT: &str = "setup.sh";
/// The folder with the content of the script's configs.
pub(super) const FOLDER: &str = "configs";

const HEAD: &str = r#"#!/bin/sh
# Gives Skep the node labels of Docker, and the networks and configs that belong to no single stack.
# Run it on a manager after all nodes have joined. It keeps existing networks and configs.
set -e
cd "$(dirname "$0")"
has() { skep "$1" ls --format '{{.Name}}' | grep -qxF -- "$2"; }
"#;

pub(super) fn write(stacks: &DockerStacks<'_>, export: &mut Export) {
    let swarm = stacks.swarm;
    let mut lines = nodes(swarm, &mut export.report);
    for network in swarm.networks.iter().filter(|it| it.scope == "swarm" && !NODE_NETWORKS.contains(&it.name.as_str()))
    {
        lines.extend(shared_network(stacks, network, &mut export.report));
    }
    let mut names = SafeNames::default();
    for config in swarm.configs.iter().filter(|config| !stacks.is_private(&config.id, &config.spec.labels)) {
        let path = format!("{FOLDER}/{}", names.take(&config.spec.name));
        let mut flags = pairs("--label", &own_labels(&config.spec.labels));
        if let driver @ "golang" = config.spec.templating.name.as_str() {
            flags.push(format!("--template-driver={driver}"));
        }
        lines.push(format!("{} {path}", create("config", &flags, &config.spec.name)));
        export.files.insert(path, decoded(&config.spec.data));
        export.report.moves(&format!("config {}", config.spec.name), "with setup.sh");
    }
    let script = lines.iter().fold(HEAD.to_owned(), |script, line| format!("{script}{line}\n"));
    export.files.insert(SCRIPT.to_owned(), script.into_bytes());
    describe_secrets(swarm, &mut export.report);
    describe_cluster(&swarm.info.swarm.cluster, &mut export.report);
}

fn pairs(flag: &str, pairs: &Labels) -> Vec<String> {
    pairs.iter().map(|(key, value)| format!("{flag}={key}={value}")).collect()
}

/// Returns the line that creates an object unless it exists.
fn create(kind: &str, flags: &[String], name: &str) -> String {
    let mut words = vec!["skep", kind, "create"];
    words.extend(flags.iter().map(String::as_str).chain(["--", name]));
    format!("{} || {}", shell_line(&["has", kind, name]), shell_line(&words))
}

fn nodes(swarm: &DockerSwarm, report: &mut MigrationReport) -> Vec<String> {
    let mut lines = Vec::new();
    for node in &swarm.nodes {
        let subject = format!("node {} ({})", node.hostname(), node.address());
        let is_ready = text(&node.status, "/State") == "ready";
        if !is_ready {
            report.chore(&subject, "it is not ready, so its data cannot move, and setup.sh lacks its labels");
        }
        if node.spec.availability != "active" {
            report.chore(
                &subject,
                format!("its availability is {}; set it in Skep if it must stay", node.spec.availability),
            );
        }
        if node.description["Engine"]["Labels"].as_object().is_some_and(|labels| !labels.is_empty()) {
            report.chore(&subject, "it has engine labels; list them under the key label in its daemon.yaml");
        }
        if is_ready && !node.spec.labels.is_empty() {
            let name = if swarm.has_unique_hostnames() {
                shell_line(&[node.hostname()])
            } else {
                format!("\"$(node_at {})\"", shell_line(&[node.address()]))
            };
            lines.push(format!("skep node update {} -- {name}", shell_line(&pairs("--label-add", &node.spec.labels))));
            report.moves(&format!("labels of {subject}"), "with setup.sh");
        }
    }
    if !swarm.has_unique_hostnames() {
        let find = r#"node_at() { skep node inspect -f '{{.ID}} {{.Status.Addr}}' $(skep node ls -q) | awk -v a="$1" '$2 == a {print $1}'; }"#;
        lines.insert(0, find.to_owned());
        report.note("nodes", "several have the same hostname, so the files select nodes by their addresses");
    }
    lines
}

fn shared_network(
    stacks: &DockerStacks<'_>,
    network: &NetworkResource,
    report: &mut MigrationReport,
) -> Option<String> {
    let (subject, users) = (format!("network {}", network.name), stacks.users(&network.id));
    if network.driver != "overlay" {
        report
            .chore(&subject, format!("services in Skep cannot use the driver {}; use another network", network.driver));
        return None;
    }
    if stacks.is_private(&network.id, &network.labels) {
        return None;
    }
    let OverlaySettings { options, subnets } = OverlaySettings::of(stacks.swarm, network, report);
    if network.ingress {
        if !options.is_empty() || !subnets.is_empty() {
            report.chore(&subject, "it has settings of its own; replace Skep's ingress network if you need them");
        }
        return None;
    }
    report.moves(&subject, "with setup.sh");
    if users.len() > 1 {
        report.chore(&subject, format!("Docker's and Skep's are not connected, so move {} together", users.join(", ")));
    }
    let switches =
        [("--attachable", network.attachable), ("--internal", network.internal), ("--ipv6", network.enable_ipv6)];
    let mut flags = vec!["--driver=overlay".to_owned()];
    flags.extend(switches.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| (*flag).to_owned()));
    for subnet in subnets {
        let parts = [("--subnet", &subnet.subnet), ("--gateway", &subnet.gateway), ("--ip-range", &subnet.ip_range)];
        flags
            .extend(parts.iter().filter(|(_, value)| !value.is_empty()).map(|(flag, value)| format!("{flag}={value}")));
    }
    flags.extend([pairs("--opt", &options), pairs("--label", &own_labels(&network.labels))].concat());
    Some(create("network", &flags, &network.name))
}

fn describe_secrets(swarm: &DockerSwarm, report: &mut MigrationReport) {
    for secret in &swarm.secrets {
        let subject = format!("secret {}", secret.spec.name);
        let nodes: Vec<&str> = swarm.secret_nodes(secret).iter().map(|node| node.hostname()).collect();
        match secret.obstacle() {
            Some(obstacle) => report.chore(&subject, format!("{obstacle}; use `skep secret create`")),
            None if nodes.is_empty() => report.chore(
                &subject,
                "no running container mounts it; use `skep secret create`, or mount it in a Docker service during an import",
            ),
            None => report.moves(&subject, format!("with an import on {}, before its services stop", nodes.join(" or "))),
        }
    }
}

fn describe_cluster(cluster: &Value, report: &mut MigrationReport) {
    report.note("port 2377", "Docker has it, so give `skep swarm init` and `join` the flag --listen-addr :2378");
    let mut flags: Vec<String> = items(cluster, "/DefaultAddrPool")
        .iter()
        .filter_map(|it| Some(format!("--default-addr-pool {}", it.as_str()?)))
        .collect();
    flags.retain(|flag| !flag.ends_with(" 10.0.0.0/8"));
    for (key, flag, default) in
        [("SubnetSize", "--default-addr-pool-mask-length", 24), ("DataPathPort", "--data-path-port", 4789)]
    {
        flags.extend(cluster[key].as_u64().filter(|it| ![0, default].contains(it)).map(|it| format!("{flag} {it}")));
    }
    if cluster["Spec"]["EncryptionConfig"]["AutoLockManagers"] == true {
        flags.push("--autolock".to_owned());
    }
    if !flags.is_empty() {
        report.chore("the swarm", format!("to keep its settings, add to `skep swarm init`: {}", flags.join(" ")));
    }
    if let Some(driver) = cluster["Spec"]["TaskDefaults"]["LogDriver"]["Name"].as_str() {
        report.chore("the swarm", format!("its default log driver is {driver}; set log-driver in each daemon.yaml"));
    }
}
