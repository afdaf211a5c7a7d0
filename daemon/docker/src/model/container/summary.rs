//! A container in the list of `docker ps`.

use std::collections::BTreeMap;

use skep_engine::container::ContainerDetails;
use skep_wire::bodies::{ContainerSummary, HostConfigSummary, MountSummary, NetworkSettingsSummary};

use super::StoredRequest;
use super::networks::{endpoints, port_list};
use super::state::status_text;
use crate::node::DaemonSettings;
use crate::request::ApiVersion;

pub(crate) fn container_summary(
    version: ApiVersion,
    container: &ContainerDetails,
    settings: &DaemonSettings,
    now_ns: u64,
) -> ContainerSummary {
    let request = StoredRequest::of(container);
    let annotations = if version < ApiVersion(1, 46) { BTreeMap::new() } else { request.host_config.annotations };
    ContainerSummary {
        id: container.id.clone(),
        names: vec![format!("/{}", container.name)],
        image: container.config.spec.image.clone(),
        image_id: container.image_id.clone(),
        command: command_text(&container.command),
        created: container.created_ns / 1_000_000_000,
        ports: port_list(container),
        size_rw: None,
        size_root_fs: None,
        labels: request.config.labels,
        state: container.state.name().to_owned(),
        status: status_text(container, now_ns),
        host_config: HostConfigSummary { network_mode: request.host_config.network_mode, annotations },
        network_settings: NetworkSettingsSummary { networks: endpoints(container, settings) },
        mounts: container.mounts.iter().map(MountSummary::from).collect(),
    }
}

/// Joins the program and its arguments into one string. Arguments that contain a space are quoted.
fn command_text(command: &[String]) -> String {
    let quoted = |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
    let arguments = command.iter().skip(1).map(quoted);
    command.first().cloned().into_iter().chain(arguments).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_that_contain_a_space_are_quoted() {
        let command = ["sh", "-c", "echo hi"].map(str::to_owned);
        assert_eq!(command_text(&command), "sh -c 'echo hi'");
        assert_eq!(command_text(&[]), "");
    }
}
