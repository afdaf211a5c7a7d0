//! Translates a request to create a container into the configuration for the engine.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_engine::container::{ContainerConfig, HealthCheck, HealthTest, RestartPolicy};
use skep_image::ImageConfig;
use skep_runtime::container::{STOP_GRACE_MAX, StdinMode};
use skep_runtime::security::CapabilitySet;
use skep_runtime::{ContainerId, ContainerSpec};
use skep_wire::bodies::ContainerBody;

use super::{endpoint_config, isolation, limits, log, mount, port};
use crate::error::HttpError;

/// Minimum value for the interval, the timeout and the other durations of a health check. *Source:*
/// Docker.
const HEALTH_TIME_MIN: Duration = Duration::from_millis(1);

/// The data that is needed to translate a request: facts about the machine, its images and its
/// containers.
pub(crate) struct CreateContext<'a> {
    /// Address of the machine in the container network.
    pub(crate) gateway: Ipv4Addr,
    /// Number of CPUs.
    pub(crate) cpus: usize,
    /// The defaults of the container's image.
    pub(crate) image: &'a ImageConfig,
    /// Finds a container by its name or id.
    pub(crate) container_id: &'a dyn Fn(&str) -> Result<ContainerId, HttpError>,
    /// Finds the layers of an image.
    pub(crate) image_layers: &'a dyn Fn(&str) -> Result<Vec<PathBuf>, HttpError>,
    /// Returns whether a path exists on the host.
    pub(crate) path_exists: &'a dyn Fn(&Path) -> bool,
}

/// Checks the name of a new container. The name can begin with a slash, and it can be empty.
///
/// # Errors
/// If the name has only one character, or a character that Docker does not allow.
pub(crate) fn check_name(text: &str) -> Result<(), HttpError> {
    let name = text.strip_prefix('/').unwrap_or(text);
    let has_start = name.starts_with(|letter: char| letter.is_ascii_alphanumeric());
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '.' | '-');
    if text.is_empty() || (name.len() > 1 && has_start && name.chars().all(is_allowed)) {
        return Ok(());
    }
    Err(HttpError::invalid(format!("Invalid container name ({text}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed")))
}

/// Translates a request to create a container. The caller must set the field `api_data` of the
/// result.
///
/// # Errors
/// If a value is invalid, or if the engine does not support it.
pub(crate) fn container_config(
    body: &ContainerBody,
    context: &CreateContext<'_>,
) -> Result<ContainerConfig, HttpError> {
    let host = &body.host_config;
    check_supported(body)?;
    let restart = limits::restart_policy(host)?;
    if host.auto_remove && restart != RestartPolicy::No {
        return Err(HttpError::invalid("can't create 'AutoRemove' container with restart policy"));
    }
    let mounts = mount::mounts(body, context)?;
    let mut spec = program(body, context.image)?;
    add_isolation(&mut spec, body, context)?;
    spec.mounts = mounts.others;
    spec.relabel = mounts.relabel;
    spec.resources = limits::resources(host, context.cpus)?;
    spec.ports = port::published(body, &context.image.exposed_ports)?;
    spec.hosts =
        host.extra_hosts.iter().flatten().map(|it| host_line(it, context.gateway)).collect::<Result<_, _>>()?;
    Ok(ContainerConfig {
        spec,
        log: Some(log::choice(body)),
        volumes: mounts.volumes,
        volumes_from: host.volumes_from.clone().unwrap_or_default(),
        networks: endpoint_config::network_requests(body)?,
        restart,
        auto_remove: host.auto_remove,
        health: health(body)?,
        exposed_ports: port::exposed(body)?,
        publish_all: host.publish_all_ports,
        stop_timeout: body.stop_timeout.map(stop_timeout),
        long_stop_timeout: None,
        api_data: String::new(),
    })
}

/// Converts the number of seconds between the stop signal and SIGKILL. As in Docker, a negative
/// number means that there is no limit.
pub(crate) fn stop_timeout(seconds: i64) -> Duration {
    u64::try_from(seconds).map_or(STOP_GRACE_MAX, Duration::from_secs)
}

/// Returns an error if the request has an option that the engine does not support.
fn check_supported(body: &ContainerBody) -> Result<(), HttpError> {
    let host = &body.host_config;
    let is_for_windows = host.cpu_count != 0
        || host.cpu_percent != 0
        || host.io_maximum_iops != 0
        || host.io_maximum_bandwidth != 0
        || !matches!(host.isolation.as_str(), "" | "default");
    let faults = [
        (!host.cgroup.is_empty(), "containers cannot join the cgroup of another container; leave out the option"),
        (host.cpu_realtime_period != 0 || host.cpu_realtime_runtime != 0, "the real-time scheduler is not supported"),
        (is_for_windows, "CpuCount, CpuPercent, IOMaximum and Isolation exist only for Windows"),
        (!matches!(host.userns_mode.as_str(), "" | "host"), "invalid userns mode: only host is supported"),
    ];
    if let Some((_, text)) = faults.iter().find(|(is_wrong, _)| *is_wrong) {
        return Err(HttpError::invalid(*text));
    }
    if !matches!(host.runtime.as_str(), "" | "runc" | "io.containerd.runc.v2") {
        return Err(HttpError::invalid(format!("unknown or invalid runtime name: {}", host.runtime)));
    }
    if !host.storage_opt.is_empty() {
        let message = "--storage-opt is supported only for overlay over xfs with 'pquota' mount option";
        return Err(HttpError::internal(message));
    }
    if let Some(request) = host.device_requests.iter().flatten().next() {
        let groups: Vec<String> = request.capabilities.iter().map(|group| format!("[{}]", group.join(" "))).collect();
        let (driver, groups) = (&request.driver, groups.join(" "));
        let message = format!("could not select device driver {driver:?} with capabilities: [{groups}]");
        return Err(HttpError::internal(message));
    }
    Ok(())
}

fn non_empty(text: &str) -> Option<String> {
    Some(text.to_owned()).filter(|text| !text.is_empty())
}

/// Translates the program and its environment.
fn program(body: &ContainerBody, image: &ImageConfig) -> Result<ContainerSpec, HttpError> {
    if !body.working_dir.is_empty() && !body.working_dir.starts_with('/') {
        let message =
            format!("the working directory '{}' is invalid, it needs to be an absolute path", body.working_dir);
        return Err(HttpError::invalid(message));
    }
    let mut args = body.cmd.clone().unwrap_or_default();
    let entrypoint = match body.entrypoint.clone() {
        None => Vec::new(),
        // An empty entrypoint list clears the image's entrypoint, but keeps the image's command.
        Some(words) if words.is_empty() => {
            if args.is_empty() {
                args.clone_from(&image.cmd);
            }
            vec![String::new()]
        }
        Some(words) => words,
    };
    let stdin = match (body.open_stdin, body.stdin_once) {
        (false, _) => StdinMode::Null,
        (true, false) => StdinMode::Open,
        (true, true) => StdinMode::Once,
    };
    Ok(ContainerSpec {
        image: body.image.clone(),
        entrypoint,
        args,
        env: body.env.clone().unwrap_or_default(),
        labels: body.labels.clone(),
        user: non_empty(&body.user),
        workdir: non_empty(&body.working_dir),
        hostname: non_empty(&body.hostname),
        domainname: body.domainname.clone(),
        stop_signal: non_empty(&body.stop_signal),
        terminal: body.tty,
        stdin,
        ..ContainerSpec::default()
    })
}

fn add_isolation(spec: &mut ContainerSpec, body: &ContainerBody, context: &CreateContext<'_>) -> Result<(), HttpError> {
    let host = &body.host_config;
    isolation::isolate(spec, body, context)?;
    spec.cap_add = capabilities("CapAdd", host.cap_add.as_deref())?;
    spec.cap_drop = capabilities("CapDrop", host.cap_drop.as_deref())?;
    spec.privileged = host.privileged;
    spec.read_only = host.readonly_rootfs;
    spec.groups = host.group_add.clone().unwrap_or_default();
    spec.init = host.init == Some(true);
    spec.devices = limits::devices(host);
    spec.device_rules = host.device_cgroup_rules.clone().unwrap_or_default();
    spec.sysctls = host.sysctls.clone();
    spec.ulimits = limits::ulimits(host);
    spec.shm_bytes = u64::try_from(host.shm_size).map_err(|_| HttpError::invalid("SHM size can not be less than 0"))?;
    spec.oom_score_adj = host.oom_score_adj;
    spec.dns = host.dns.clone();
    spec.dns_search = host.dns_search.clone();
    spec.dns_options = host.dns_options.clone();
    Ok(())
}

fn capabilities(field: &str, names: Option<&[String]>) -> Result<Vec<String>, HttpError> {
    let names = names.unwrap_or_default();
    for name in names {
        if CapabilitySet::tweaked(std::slice::from_ref(name), &[]).is_err() {
            let name = name.to_ascii_uppercase();
            let name = name.strip_prefix("CAP_").unwrap_or(&name);
            return Err(HttpError::invalid(format!("invalid {field}: unknown capability: \"CAP_{name}\"")));
        }
    }
    Ok(names.to_vec())
}

/// Returns the line of `/etc/hosts` for `NAME:ADDRESS`. The address `host-gateway` means this
/// machine.
pub(crate) fn host_line(text: &str, gateway: Ipv4Addr) -> Result<String, HttpError> {
    let Some((name, address)) = text.split_once(':').filter(|(name, _)| !name.is_empty()) else {
        return Err(HttpError::invalid(format!("bad format for add-host: {text:?}")));
    };
    let address = match address.trim_matches(['[', ']']) {
        "host-gateway" => IpAddr::from(gateway),
        address => {
            address.parse().map_err(|_| HttpError::invalid(format!("invalid IP address in add-host: {address:?}")))?
        }
    };
    Ok(format!("{address} {name}"))
}

fn health(body: &ContainerBody) -> Result<Option<HealthCheck>, HttpError> {
    let Some(check) = &body.healthcheck else { return Ok(None) };
    let times = [
        ("Interval", check.interval),
        ("Timeout", check.timeout),
        ("StartPeriod", check.start_period),
        ("StartInterval", check.start_interval),
    ];
    if let Some((name, _)) = times.iter().find(|(_, time)| !time.is_zero() && *time < HEALTH_TIME_MIN) {
        return Err(HttpError::invalid(format!("{name} in Healthcheck cannot be less than 1ms")));
    }
    let test = match check.test.split_first() {
        None => HealthTest::Inherit,
        Some((kind, words)) => match (kind.as_str(), words) {
            ("NONE", []) => HealthTest::None,
            ("CMD", [_, ..]) => HealthTest::Command(words.to_vec()),
            ("CMD-SHELL", [line]) => match body.shell.as_deref() {
                None | Some([]) => HealthTest::Shell(line.clone()),
                Some(shell) => HealthTest::Command([shell, words].concat()),
            },
            _ => return Err(HttpError::invalid(format!("invalid test in Healthcheck: [{}]", check.test.join(" ")))),
        },
    };
    Ok(Some(HealthCheck {
        test,
        interval: check.interval,
        timeout: check.timeout,
        start_period: check.start_period,
        start_interval: check.start_interval,
        retries: check.retries,
    }))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::request::parse_json;

    /// Calls `function` with a test context. The test machine has two CPUs, the container `web` and
    /// the file `/exists`.
    pub(in super::super) fn with_context<T>(function: impl FnOnce(&CreateContext<'_>) -> T) -> T {
        let image = ImageConfig { cmd: vec!["sh".to_owned()], ..ImageConfig::default() };
        function(&CreateContext {
            gateway: Ipv4Addr::new(10, 0, 0, 1),
            cpus: 2,
            image: &image,
            container_id: &|name| match name {
                "web" => Ok(ContainerId::new("web").unwrap()),
                _ => Err(HttpError::not_found(format!("No such container: {name}"))),
            },
            image_layers: &|_| Ok(vec!["/layer".into()]),
            path_exists: &|path| path == Path::new("/exists"),
        })
    }

    fn translate(text: &str) -> Result<ContainerConfig, (u16, String)> {
        let body: ContainerBody = parse_json(text.as_bytes()).unwrap();
        with_context(|context| container_config(&body, context)).map_err(|error| (error.status.as_u16(), error.message))
    }

    #[test]
    fn request_from_docker_run_is_translated_for_the_engine() {
        let config = translate(
            r#"{"Hostname":"","AttachStdout":true,"Tty":false,"OpenStdin":true,"StdinOnce":true,"Env":null,
            "Cmd":"true","Image":"busybox","Volumes":{},"WorkingDir":"","Entrypoint":null,"Labels":{"a":"b"},
            "Healthcheck":{"Test":["CMD-SHELL","true"],"Interval":1000000000},"StopTimeout":25,
            "HostConfig":{"Binds":null,"LogConfig":{"Type":"","Config":{}},"NetworkMode":"default",
              "RestartPolicy":{"Name":"no","MaximumRetryCount":0},"AutoRemove":true,"ConsoleSize":[0,0],
              "CapAdd":["CAP_NET_ADMIN"],"ExtraHosts":["h:1.2.3.4","me:host-gateway"],"Init":true,
              "MemorySwappiness":-1,"MaskedPaths":null},
            "NetworkingConfig":{"EndpointsConfig":{"default":{"IPAMConfig":null,"Links":null,"MacAddress":""}}}}"#,
        )
        .unwrap();
        assert_eq!((config.spec.args[0].as_str(), config.spec.stdin), ("true", StdinMode::Once));
        assert_eq!(config.spec.hosts, ["1.2.3.4 h", "10.0.0.1 me"]);
        assert!(config.auto_remove && config.spec.init && config.spec.hostname.is_none());
        assert_eq!(config.stop_timeout, Some(Duration::from_secs(25)));
        assert_eq!(config.health.unwrap().test, HealthTest::Shell("true".to_owned()));
    }

    #[test]
    fn empty_entrypoint_keeps_the_image_command() {
        let spec = translate(r#"{"Entrypoint":[]}"#).unwrap().spec;
        assert_eq!((spec.entrypoint, spec.args), (vec![String::new()], vec!["sh".to_owned()]));
    }

    #[test]
    fn invalid_or_unsupported_options_for_a_new_container_are_refused() {
        for (text, status, expected) in [
            (r#"{"HostConfig":{"Links":["a"],"NetworkMode":"host"}}"#, 400, "conflicting options: the network mode"),
            (r#"{"MacAddress":"02:42:ac"}"#, 400, "invalid MAC address 02:42:ac"),
            (r#"{"HostConfig":{"CapAdd":["NOPE"]}}"#, 400, "invalid CapAdd: unknown capability: \"CAP_NOPE\""),
            (
                r#"{"HostConfig":{"AutoRemove":true,"RestartPolicy":{"Name":"always"}}}"#,
                400,
                "can't create 'AutoRemove' container with restart policy",
            ),
            (r#"{"HostConfig":{"Runtime":"x"}}"#, 400, "unknown or invalid runtime name: x"),
            (
                r#"{"HostConfig":{"DeviceRequests":[{"Count":-1,"Capabilities":[["gpu"]]}]}}"#,
                500,
                "could not select device driver \"\" with capabilities: [[gpu]]",
            ),
            (r#"{"WorkingDir":"x"}"#, 400, "the working directory 'x' is invalid"),
            (r#"{"HostConfig":{"ExtraHosts":["a"]}}"#, 400, "bad format for add-host: \"a\""),
        ] {
            let error = translate(text).unwrap_err();
            assert!(error.0 == status && error.1.starts_with(expected), "{error:?}");
        }
    }

    #[test]
    fn invalid_container_names_are_refused() {
        for name in ["", "web", "/web.1_a-b", "0a"] {
            check_name(name).unwrap();
        }
        for name in ["a", "_x", "a b", "/", "a/b", "\u{e9}a"] {
            let message = format!("Invalid container name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed");
            assert_eq!(check_name(name).unwrap_err().message, message);
        }
    }
}
