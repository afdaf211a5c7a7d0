//! Converts the placement of a service, and keeps its tasks with their data.
//!
//! Docker moves a task without its volume, so several nodes can have different data under one name. Only
//! the node of the newest task has the current data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;
use serde_yaml::Mapping;
use skep_proto::model::Constraint;
use skep_proto::model::data::{VolumeStorage, is_system_path, volume_storage};

use super::fields::{each, take_text, take_texts};
use super::stack::StackWriter;
use super::text::set;
use crate::migrate::model::{DockerNode, DockerService, DockerSwarm, DockerTask, STOP_CONSTRAINT, items, text};

impl DockerSwarm {
    /// Returns whether a path is in Docker's data directory, but not in a single volume.
    pub(super) fn is_docker_path(&self, path: &str) -> bool {
        let root = &self.info.docker_root_dir;
        let (path, roots) = (Path::new(path), [Path::new("/var/lib/docker"), root]);
        let mut inside =
            roots.into_iter().filter(|root| root.is_absolute()).filter_map(|root| path.strip_prefix(root).ok());
        inside.any(|rest| !rest.starts_with("volumes") || rest == Path::new("volumes"))
    }

    /// Returns the key and the value of a constraint that selects the same machine in Skep.
    fn selector<'a>(&self, node: &'a DockerNode) -> (&'static str, &'a str) {
        if self.has_unique_hostnames() { ("node.hostname", node.hostname()) } else { ("node.ip", node.address()) }
    }
}

/// Returns the volumes of a service that are on the disk of its node, and the paths to which it writes.
fn local_sources<'a>(swarm: &DockerSwarm, service: &'a DockerService) -> Vec<&'a str> {
    let is_local = |mount: &&Value| {
        let option = |key: &str| text(mount, &format!("/VolumeOptions/DriverConfig/Options/{key}"));
        let source = text(mount, "/Source");
        match text(mount, "/Type") {
            "volume" => !source.is_empty() && volume_storage(option("type"), option("o"), "") != VolumeStorage::Shared,
            "bind" | "" => {
                mount["ReadOnly"] != true && !is_system_path(Path::new(source)) && !swarm.is_docker_path(source)
            }
            _ => false,
        }
    };
    let mounts = items(service.original_spec(), "/TaskTemplate/ContainerSpec/Mounts");
    mounts.iter().filter(is_local).map(|mount| text(mount, "/Source")).collect()
}

fn is_global(service: &DockerService) -> bool {
    ["Global", "GlobalJob"].iter().any(|mode| service.spec["Mode"][mode].is_object())
}

/// Returns the node that has the data of each slot. The result is empty for a service without local
/// data, and for a global service, whose tasks never change their node.
pub(super) fn data_nodes<'a>(swarm: &'a DockerSwarm, service: &DockerService) -> BTreeMap<u64, &'a DockerNode> {
    if is_global(service) || local_sources(swarm, service).is_empty() {
        return BTreeMap::new();
    }
    let has_run = |task: &&DockerTask| {
        let is_unstarted = matches!(text(&task.status, "/State"), "ready" | "preparing" | "rejected");
        task.service_id == service.id && !is_unstarted && !text(&task.status, "/ContainerStatus/ContainerID").is_empty()
    };
    let oldest_first = swarm.tasks.iter().filter(has_run);
    oldest_first.filter_map(|task| Some((task.slot, swarm.node(&task.node_id)?))).collect()
}

/// Returns the name of an architecture in images. Nodes report the kernel's name.
fn architecture(name: &str) -> &str {
    let known = [("x86_64", "amd64"), ("aarch64", "arm64"), ("armv7l", "arm"), ("armv6l", "arm"), ("i686", "386")];
    known.iter().find(|(kernel, _)| *kernel == name).map_or(name, |(_, image)| image)
}

impl StackWriter<'_> {
    pub(super) fn placement(&mut self, service: &DockerService, spec: &mut Value, out: &mut Mapping) {
        let written = take_texts(spec, "/TaskTemplate/Placement/Constraints");
        let mut constraints: Vec<String> = written.into_iter().filter_map(|it| self.constraint(it)).collect();
        for pin in self.pin(service).into_iter().chain(self.platforms(spec)) {
            let is_same = |known: &String| known.parse::<Constraint>().ok() == pin.parse().ok();
            if !constraints.iter().any(is_same) {
                constraints.push(pin);
            }
        }
        set(out, "deploy.placement.constraints", constraints);
        let spread = |from: &mut Value| {
            Mapping::from_iter([("spread".into(), take_text(from, "/Spread/SpreadDescriptor").into())])
        };
        let preferences: Vec<Mapping> = each(spec, "/TaskTemplate/Placement/Preferences").map(spread).collect();
        set(out, "deploy.placement.preferences", preferences);
    }

    /// Replaces the id of a node in a constraint, because the machine has another id in Skep.
    fn constraint(&mut self, written: String) -> Option<String> {
        if written == STOP_CONSTRAINT {
            self.chore(
                "it has changed since docker-stop.sh, so the file lacks its ports and update settings; add them",
            );
            return None;
        }
        let Some(parsed) = written.parse::<Constraint>().ok().filter(|it| it.key.eq_ignore_ascii_case("node.id"))
        else {
            return Some(written);
        };
        let swarm = self.stacks.swarm;
        let Some(node) = parsed.values().first().and_then(|id| swarm.node(id.trim())) else {
            self.chore(format!("its constraint {written} names no node; correct it"));
            return Some(written);
        };
        let (key, value) = swarm.selector(node);
        let rewritten = format!("{key} {} {value}", if parsed.equal { "==" } else { "!=" });
        self.note(format!("its constraint {written} becomes {rewritten}"));
        Some(rewritten)
    }

    /// Returns the constraint that keeps the tasks on the nodes with their data.
    fn pin(&mut self, service: &DockerService) -> Option<String> {
        let swarm = self.stacks.swarm;
        let (sources, nodes) = (local_sources(swarm, service), data_nodes(swarm, service));
        if sources.is_empty() || is_global(service) || swarm.nodes.len() == 1 {
            return None;
        }
        let data = sources.join(", ");
        let Some((key, _)) = nodes.values().next().map(|node| swarm.selector(node)) else {
            self.chore(format!(
                "no task shows which node has the current data of {data}; add a constraint for that node"
            ));
            return None;
        };
        let values: Vec<&str> =
            nodes.values().map(|it| swarm.selector(it).1).collect::<BTreeSet<_>>().into_iter().collect();
        if values.len() > 1 && data.contains(".Task.Slot") {
            let slots: Vec<String> =
                nodes.iter().map(|(slot, it)| format!("{slot} on {}", swarm.selector(it).1)).collect();
            let advice = "after the import, remove their copies on other nodes (`skep volume ls --cluster`)";
            self.chore(format!("the slots have their data as follows: {}; {advice}", slots.join(", ")));
        }
        let pin = match values[..] {
            [value] => format!("{key} == {value}"),
            _ => format!("{key} in ({})", values.join(", ")),
        };
        self.note(format!(
            "the constraint {pin} keeps it with the data of {data}; remove it if that is shared storage"
        ));
        Some(pin)
    }

    /// Returns constraints against the nodes whose platform the image lacks. Docker lists the platforms
    /// of the image, and Compose has a key for only one.
    fn platforms(&mut self, spec: &mut Value) -> BTreeSet<String> {
        let platforms = each(spec, "/TaskTemplate/Placement/Platforms");
        let listed: Vec<_> = platforms.map(|it| (take_text(it, "/OS"), take_text(it, "/Architecture"))).collect();
        if listed.is_empty() {
            return BTreeSet::new();
        }
        self.note(
            "the file does not list the platforms of its image; it excludes each present node that has another one",
        );
        let fits =
            |own: &str| listed.iter().any(|(_, name)| name.is_empty() || architecture(name) == architecture(own));
        let present = self.stacks.swarm.nodes.iter().map(|node| text(&node.description, "/Platform/Architecture"));
        present.filter(|own| !own.is_empty() && !fits(own)).map(|own| format!("node.platform.arch != {own}")).collect()
    }
}
