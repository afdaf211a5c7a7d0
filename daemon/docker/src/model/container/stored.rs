//! A container's create request, in the form that `docker inspect` shows.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use serde::{Deserialize, Serialize};
use skep_engine::container::{ContainerConfig, ContainerDetails, HealthCheck, HealthTest};
use skep_image::{ImageConfig, ImageHealthCheck};
use skep_runtime::container::{NamespaceMode, NetworkMode, default_hostname};
use skep_wire::bodies::{ContainerBody, Empty, HostConfig, LogConfig, TextSet};

use super::derived::{body_of, host_config_of};

/// Size of `/dev/shm` in bytes if the request sets no size.
const SHM_BYTES: i64 = 64 << 20;

/// A container's create request, with Docker's and the image's defaults filled in.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct StoredRequest {
    pub(crate) config: ContainerBody,
    pub(crate) host_config: HostConfig,
}

impl StoredRequest {
    /// Adds the default values to a request. `config` is the same request, translated for the
    /// engine.
    pub(crate) fn new(mut body: ContainerBody, config: &ContainerConfig, image: &ImageConfig) -> Self {
        let mut host = mem::take(&mut body.host_config);
        add_image(&mut body, image);
        add_defaults(&mut host, config);
        Self { config: body, host_config: host }
    }

    /// Returns the request that has created a container. If the container was not created through
    /// this API, the request is computed from the engine's configuration.
    pub(crate) fn of(container: &ContainerDetails) -> Self {
        let config = &container.config;
        let mut request: Self = match serde_json::from_str(&config.api_data) {
            Ok(request) => request,
            Err(_) => Self { config: body_of(config), host_config: host_config_of(config) },
        };
        if let Some(log) = &config.log {
            request.host_config.log_config =
                LogConfig { r#type: log.shown_driver().to_owned(), config: log.options.clone() };
        }
        let body = &mut request.config;
        if body.hostname.is_empty() && config.spec.namespaces.uts == NamespaceMode::Own {
            body.hostname = default_hostname(&container.id).to_owned();
        }
        // Copy the labels, ports and health check from the engine's configuration, because it
        // already includes the values from the image.
        body.labels.clone_from(&config.spec.labels);
        body.exposed_ports = config.exposed_ports.iter().map(|port| (port.clone(), Empty {})).collect();
        body.healthcheck = config.health.as_ref().and_then(health_of);
        request
    }

    /// Serializes the request, so that the engine can store it with the container.
    pub(crate) fn text(&self) -> String {
        serde_json::to_string(self).expect("the models have only text keys")
    }

    /// Applies the values of an update request. As in Docker, a value of zero changes nothing.
    pub(crate) fn update(&mut self, changes: HostConfig) {
        let (host, unset) = (&mut self.host_config, HostConfig::default());
        macro_rules! take {
            ($($field:ident)*) => {
                $(if changes.$field != unset.$field { host.$field = changes.$field; })*
            };
        }
        take! {
            cpu_shares memory nano_cpus blkio_weight blkio_weight_device blkio_device_read_bps
            blkio_device_write_bps blkio_device_read_iops blkio_device_write_iops cpu_period cpu_quota cpuset_cpus
            cpuset_mems memory_reservation memory_swap memory_swappiness oom_kill_disable pids_limit
        }
        if !changes.restart_policy.name.is_empty() {
            host.restart_policy = changes.restart_policy;
        }
    }

    /// Returns the settings of an image that is created from the container (`docker commit`).
    /// Fields that are set in `body` override the fields of the container.
    pub(crate) fn image_config(&self, body: &ContainerBody) -> ImageConfig {
        let own = &self.config;
        let text = |text: &String, own: &String| {
            Some(if text.is_empty() { own.clone() } else { text.clone() }).filter(|text| !text.is_empty())
        };
        let list = |list: &Option<Vec<String>>, own: &Option<Vec<String>>| {
            list.as_ref().or(own.as_ref()).cloned().unwrap_or_default()
        };
        let keys = |sets: [Option<&TextSet>; 2]| {
            let keys: BTreeSet<&String> = sets.into_iter().flatten().flat_map(BTreeMap::keys).collect();
            keys.into_iter().cloned().collect()
        };
        let mut labels = own.labels.clone();
        labels.extend(body.labels.clone());
        ImageConfig {
            entrypoint: list(&body.entrypoint, &own.entrypoint),
            cmd: list(&body.cmd, &own.cmd),
            env: list(&body.env, &own.env),
            user: text(&body.user, &own.user),
            working_dir: text(&body.working_dir, &own.working_dir),
            exposed_ports: keys([Some(&body.exposed_ports), Some(&own.exposed_ports)]),
            volumes: keys([body.volumes.as_ref(), own.volumes.as_ref()]),
            stop_signal: text(&body.stop_signal, &own.stop_signal),
            labels,
            health: body.healthcheck.clone().or_else(|| own.healthcheck.clone()),
            shell: list(&body.shell, &own.shell),
            on_build: list(&body.on_build, &own.on_build),
            ..ImageConfig::default()
        }
    }
}

/// Fills in `body` with the image's defaults. Skips the labels, ports and health check, because the
/// engine adds those itself (see [`StoredRequest::of`]).
fn add_image(body: &mut ContainerBody, image: &ImageConfig) {
    if body.entrypoint.as_ref().is_none_or(Vec::is_empty) {
        if body.cmd.as_ref().is_none_or(Vec::is_empty) {
            body.cmd = Some(image.cmd.clone()).filter(|words| !words.is_empty());
        }
        if body.entrypoint.is_none() {
            body.entrypoint = Some(image.entrypoint.clone()).filter(|words| !words.is_empty());
        }
    }
    // Both `[]` and `[""]` remove the entrypoint of the image.
    body.entrypoint =
        body.entrypoint.take().filter(|words| !matches!(&words[..], [] | [_] if words.concat().is_empty()));
    let mut env = body.env.take().unwrap_or_default();
    let name = |text: &str| text.split('=').next().unwrap_or_default().to_owned();
    let own: Vec<String> = env.iter().map(|text| name(text)).collect();
    env.extend(image.env.iter().filter(|text| !own.contains(&name(text))).cloned());
    body.env = Some(env);
    if !image.volumes.is_empty() {
        let volumes = body.volumes.get_or_insert_default();
        volumes.extend(image.volumes.iter().map(|path| (path.clone(), Empty {})));
    }
    body.volumes = body.volumes.take().filter(|volumes| !volumes.is_empty());
    let default = |text: &mut String, default: Option<&String>| {
        if text.is_empty() {
            text.push_str(default.map_or("", String::as_str));
        }
    };
    default(&mut body.user, image.user.as_ref());
    default(&mut body.working_dir, image.working_dir.as_ref());
    default(&mut body.stop_signal, image.stop_signal.as_ref());
}

/// Adds Docker's default values.
pub(super) fn add_defaults(host: &mut HostConfig, config: &ContainerConfig) {
    let default = |text: &mut String, default: &str| {
        if text.is_empty() {
            text.push_str(default);
        }
    };
    match &config.spec.namespaces.network {
        NetworkMode::Container(id) => host.network_mode = format!("container:{id}"),
        NetworkMode::None => host.network_mode = "none".to_owned(),
        NetworkMode::Host | NetworkMode::Bridge => {}
    }
    if matches!(host.network_mode.as_str(), "" | "default") {
        host.network_mode = "bridge".to_owned();
    }
    default(&mut host.log_config.r#type, "json-file");
    default(&mut host.restart_policy.name, "no");
    default(&mut host.ipc_mode, "private");
    default(&mut host.cgroupns_mode, "private");
    default(&mut host.runtime, "runc");
    if host.shm_size == 0 {
        host.shm_size = SHM_BYTES;
    }
    if host.memory > 0 && host.memory_swap == 0 {
        host.memory_swap = host.memory.saturating_mul(2);
    }
    host.memory_swappiness = host.memory_swappiness.filter(|value| *value >= 0);
    host.pids_limit = host.pids_limit.filter(|value| *value > 0);
    if !config.spec.privileged && !config.spec.show_system_paths {
        host.masked_paths = Some(skep_runtime::MASKED_PATHS.map(str::to_owned).to_vec());
        host.readonly_paths = Some(skep_runtime::READONLY_PATHS.map(str::to_owned).to_vec());
    }
}

/// Returns the health check in Docker's JSON format.
fn health_of(check: &HealthCheck) -> Option<ImageHealthCheck> {
    let test = match &check.test {
        HealthTest::Inherit => return None,
        HealthTest::None => vec!["NONE".to_owned()],
        HealthTest::Command(words) => [&["CMD".to_owned()], &words[..]].concat(),
        HealthTest::Shell(line) => vec!["CMD-SHELL".to_owned(), line.clone()],
    };
    Some(ImageHealthCheck {
        test,
        interval: check.interval,
        timeout: check.timeout,
        start_period: check.start_period,
        start_interval: check.start_interval,
        retries: check.retries,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_engine::container::RestartPolicy;
    use skep_runtime::{ContainerSpec, PublishedPort};

    use super::*;
    use crate::request::parse_json;

    fn details(config: ContainerConfig) -> ContainerDetails {
        ContainerDetails { id: "0123456789abcdef".to_owned(), config: Arc::new(config), ..ContainerDetails::default() }
    }

    #[test]
    fn stored_create_request_includes_the_default_values() {
        let body: ContainerBody = parse_json(
            br#"{"Env":["A=b"],"Image":"busybox","HostConfig":{"NetworkMode":"default","Memory":8388608,"Binds":["v:/d"]}}"#,
        )
        .unwrap();
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let image = ImageConfig {
            cmd: texts(&["sh"]),
            env: texts(&["A=c", "PATH=/bin"]),
            volumes: texts(&["/data"]),
            working_dir: Some("/srv".to_owned()),
            ..ImageConfig::default()
        };
        let mut config = ContainerConfig::default();
        config.api_data = StoredRequest::new(body, &config, &image).text();
        config.spec.labels.insert("a".to_owned(), "b".to_owned());
        let StoredRequest { config, host_config: host } = StoredRequest::of(&details(config));
        assert_eq!(config.env.unwrap(), ["A=b", "PATH=/bin"]);
        assert_eq!((config.cmd.unwrap(), config.entrypoint), (texts(&["sh"]), None));
        assert_eq!((config.hostname.as_str(), config.working_dir.as_str()), ("0123456789ab", "/srv"));
        assert!(config.volumes.unwrap().contains_key("/data") && config.labels["a"] == "b");
        assert_eq!((host.network_mode.as_str(), host.memory_swap, host.shm_size), ("bridge", 16 << 20, SHM_BYTES));
        assert_eq!(host.binds.unwrap(), ["v:/d"]);
    }

    #[test]
    fn missing_create_request_is_rebuilt_from_the_container_config() {
        let port = PublishedPort { published: 8080, target: 80, ..PublishedPort::default() };
        let spec = ContainerSpec { image: "web".to_owned(), ports: vec![port], ..ContainerSpec::default() };
        let restart = RestartPolicy::OnFailure { tries: 3 };
        let config = ContainerConfig { spec, restart, ..ContainerConfig::default() };
        let StoredRequest { config, host_config: host } = StoredRequest::of(&details(config));
        assert_eq!(config.image, "web");
        assert_eq!((host.restart_policy.name.as_str(), host.restart_policy.maximum_retry_count), ("on-failure", 3));
        assert_eq!(host.port_bindings["80/tcp"].as_ref().unwrap()[0].host_port, "8080");
    }

    #[test]
    fn updating_a_container_keeps_the_settings_that_the_request_omits() {
        let mut request = StoredRequest::default();
        request.host_config.nano_cpus = 5;
        request.host_config.restart_policy.name = "always".to_owned();
        let changes = parse_json(br#"{"Memory":8388608,"NanoCpus":0,"RestartPolicy":{"Name":""}}"#).unwrap();
        request.update(changes);
        let host = request.host_config;
        assert_eq!((host.memory, host.nano_cpus, host.restart_policy.name.as_str()), (8 << 20, 5, "always"));
    }
}
