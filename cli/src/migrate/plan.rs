//! `migrate plan`: the report about the swarm, about this machine, and about the settings of dockerd.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::{Map, Value};
use skep_client::shared::{decimal_size, short_id};
use skep_common::terminal::escape_line;
use skep_wire::bodies::NetworkResource;

use super::export::Export;
use super::model::{DockerMachine, text};
use super::report::{MigrationReport, section};
use super::settings::translate;
use super::source::DockerSource;

/// Returns the text of the plan.
pub(super) async fn describe(docker: &DockerSource, daemon_json: Option<PathBuf>) -> anyhow::Result<String> {
    let swarm = match docker.swarm().await? {
        Some(swarm) => Export::of(&swarm, &docker.address()).report.text(),
        None => "\nThis Docker is not an unlocked manager. Run the command on one to see the stacks.\n".to_owned(),
    };
    let mut report = MigrationReport::default();
    let machine = docker.machine().await?;
    describe_containers(&machine, &mut report);
    describe_data(&machine, &mut report);
    for plugin in docker.json::<Vec<Value>>("/plugins").await? {
        report.chore(&format!("plugin {}", text(&plugin, "/Name")), "Skep has no plugins; replace it");
    }
    for network in docker.json::<Vec<NetworkResource>>("/networks").await? {
        if network.scope == "local" && !["bridge", "host", "none", "docker_gwbridge"].contains(&network.name.as_str()) {
            let chore = "it belongs to this machine; create it with `skep network create` if a container needs it";
            report.chore(&format!("network {}", network.name), chore);
        }
    }
    if !matches!(docker.info.logging_driver.as_str(), "" | "json-file") {
        let chore = "it is the default of dockerd, and so in no spec; set log-driver in daemon.yaml";
        report.chore(&format!("log driver {}", docker.info.logging_driver), chore);
    }
    if docker.info.has_option("userns") {
        let chore = "Skep's containers use the ids of the machine; an import shifts the owners in copied volumes back, \
                     but host paths and volumes with mount options need chown";
        report.chore("userns-remap", chore);
    }
    if docker.info.has_option("rootless") {
        report.chore(
            "rootless mode",
            "Skep's containers use the ids of the machine; chown imported volumes and host paths",
        );
    }
    report.note("kernel", "`skep system check` says whether this machine can run Skep");
    let settings = describe_settings(docker, daemon_json)?;
    let name = escape_line(&docker.info.name);
    Ok(format!("THE SWARM\n{swarm}\nTHIS MACHINE ({name}; run the command on each node)\n{}{settings}", report.text()))
}

fn describe_containers(machine: &DockerMachine, report: &mut MigrationReport) {
    for container in machine.current_containers() {
        let subject = format!("container {}", container.slot_name());
        if !container.is_task() {
            let chore = "it is no task, so only its image and volumes move; create it again with `skep run` or `docker compose`";
            report.chore(&subject, chore);
        }
        for mount in &container.mounts {
            if machine.volumes.iter().any(|volume| volume.name == mount.name && volume.is_anonymous()) {
                let chore = format!(
                    "{} is an anonymous volume, which Docker deletes with a task, so do not scale the service down or \
                     remove it; a new container gets an empty one unless it mounts the imported volume {}",
                    mount.destination, mount.name
                );
                report.chore(&subject, chore);
            }
        }
    }
}

fn describe_data(machine: &DockerMachine, report: &mut MigrationReport) {
    for image in machine.wanted_images() {
        let names = if image.tags().is_empty() { short_id(&image.id).to_owned() } else { image.tags().join(", ") };
        report.moves(&format!("image {names}"), decimal_size(image.size));
    }
    let wanted = machine.wanted_volumes();
    for volume in &wanted {
        let subject = format!("volume {}", volume.name);
        let writers: Vec<&str> =
            machine.containers.iter().filter(|it| it.writes(volume)).map(|it| it.slot_name()).collect();
        if let Some(size) = volume.options.get("size").filter(|_| volume.driver == "local") {
            report.chore(&subject, format!("Skep has no quotas, so it loses its limit size={size}"));
        }
        if volume.driver != "local" {
            report.chore(&subject, format!("Skep has no plugin {}; mount its storage on the nodes", volume.driver));
        } else if volume.is_mounted() {
            report.moves(&subject, "with its mount options; the files stay where they are");
        } else if writers.is_empty() {
            report.moves(&subject, "an import copies it, unless Skep already has a volume of this name");
        } else {
            report.moves(&subject, format!("an import copies it after the stop of {}", writers.join(", ")));
        }
    }
    if let count @ 1.. = machine.volumes.len() - wanted.len() {
        report.note("anonymous volumes", format!("{count} of them belong to no current container, and stay behind"));
    }
}

/// Describes the keys of `daemon.json`, and the flags of dockerd.
fn describe_settings(docker: &DockerSource, given: Option<PathBuf>) -> anyhow::Result<String> {
    // With socket activation, the process behind the socket is systemd.
    let line = fs::read_to_string(docker.process.join("cmdline")).unwrap_or_default();
    let is_dockerd = line.split('\0').next().is_some_and(|program| program.ends_with("dockerd"));
    let words: Vec<&str> = line.split(['\0', '=']).filter(|_| is_dockerd).collect();
    let own = words.iter().skip_while(|word| **word != "--config-file").nth(1).unwrap_or(&"/etc/docker/daemon.json");
    let path = given.as_deref().unwrap_or(Path::new(own));
    let context = || format!("read {}", path.display());
    let settings = match fs::read(given.clone().unwrap_or_else(|| docker.file(path))) {
        Err(error) if error.kind() == ErrorKind::NotFound && given.is_none() => Map::new(),
        Ok(bytes) if bytes.trim_ascii().is_empty() => Map::new(),
        read => serde_json::from_slice(&read.with_context(context)?).with_context(context)?,
    };
    let flags: Vec<&str> =
        words.iter().copied().filter(|word| word.starts_with("--") && *word != "--config-file").collect();
    let flags =
        (!flags.is_empty()).then(|| format!("dockerd has the flags {}; compare `skep daemon --help`", flags.join(" ")));
    Ok(section(&format!("From {} to /etc/skep/daemon.yaml", path.display()), translate(&settings).chain(flags)))
}
