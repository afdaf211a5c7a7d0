//! The filters of `docker ps` and `docker container prune`.

use std::path::Path;

use skep_engine::container::ContainerDetails;
use skep_runtime::Protocol;

use super::port::{self, PortRange};
use crate::error::HttpError;
use crate::model::Predefined;
use crate::node::DaemonSettings;
use crate::request::Filters;

const STATES: [&str; 7] = ["created", "running", "paused", "restarting", "removing", "exited", "dead"];
const HEALTH_STATES: [&str; 4] = ["starting", "healthy", "unhealthy", "none"];

/// The label that marks the containers of swarm tasks.
pub(crate) const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// The parsed container filters of a request.
#[derive(Debug)]
pub(crate) struct ContainerFilter {
    filters: Filters,
    exit_codes: Vec<i32>,
    published: Vec<PortRange>,
    exposed: Vec<PortRange>,
    is_task: Option<bool>,
    /// Ids of the images whose containers are selected. `None` for all images.
    images: Option<Vec<String>>,
    /// The earliest and the latest creation time of the selected containers, in Unix nanoseconds.
    created_ns: (u64, u64),
}

/// The functions with which the filters look up images and containers.
pub(crate) struct FilterContext<'a> {
    /// Returns the id of an image, or `None` if no image has this name.
    pub(crate) image_id: &'a dyn Fn(&str) -> Option<String>,
    /// Returns the creation time of a container in Unix nanoseconds.
    pub(crate) created_ns: &'a dyn Fn(&str) -> Result<u64, HttpError>,
}

impl ContainerFilter {
    /// Checks the values in the filters of a request.
    ///
    /// # Errors
    /// If a value is invalid, or if a filter refers to a container that does not exist.
    pub(crate) fn new(filters: Filters, context: &FilterContext<'_>) -> Result<Self, HttpError> {
        check_values(&filters, "status", "state", &STATES)?;
        check_values(&filters, "health", "health", &HEALTH_STATES)?;
        let code = |text: &str| {
            let message = format!("strconv.Atoi: parsing {text:?}: invalid syntax");
            text.parse().map_err(|_| HttpError::internal(message))
        };
        let ports = |name: &str| {
            let invalid = |text: &str| HttpError::invalid(format!("invalid filter '{name}={text}'"));
            let ranges = filters.values(name).map(|text| port::parse_range(text).ok_or_else(|| invalid(text)));
            ranges.collect::<Result<Vec<_>, _>>()
        };
        let mut created_ns = (0, u64::MAX);
        for name in filters.values("since") {
            created_ns.0 = created_ns.0.max((context.created_ns)(name)?.saturating_add(1));
        }
        for name in filters.values("before") {
            created_ns.1 = created_ns.1.min((context.created_ns)(name)?.saturating_sub(1));
        }
        Ok(Self {
            exit_codes: filters.values("exited").map(code).collect::<Result<_, _>>()?,
            published: ports("publish")?,
            exposed: ports("expose")?,
            is_task: filters.flag("is-task")?,
            images: filters
                .has("ancestor")
                .then(|| filters.values("ancestor").filter_map(|name| (context.image_id)(name)).collect()),
            created_ns,
            filters,
        })
    }

    /// Returns whether the filters can also select stopped containers.
    pub(crate) fn wants_stopped(&self) -> bool {
        self.filters.has("status")
    }

    pub(crate) fn select(&self, container: &ContainerDetails, settings: &DaemonSettings) -> bool {
        let (filters, config) = (&self.filters, &container.config);
        let (oldest, newest) = self.created_ns;
        let name_matches = filters.allows_pattern("name", &container.name)
            || filters.allows_pattern("name", &format!("/{}", container.name));
        let health = container.health.as_ref().map_or("none", |health| health.status.name());
        let has_ended = container.finished_ns != 0 && container.pid == 0;
        name_matches
            && filters.allows_prefix_of("id", &container.id)
            && filters.allows_labels(&config.spec.labels)
            && filters.allows("status", container.state.name())
            && filters.allows("health", health)
            && (self.exit_codes.is_empty() || (has_ended && self.exit_codes.contains(&container.exit_code)))
            && self.is_task.is_none_or(|is_task| is_task == config.spec.labels.contains_key(TASK_LABEL))
            && self.images.as_ref().is_none_or(|images| images.contains(&container.image_id))
            && (oldest..=newest).contains(&container.created_ns)
            && self.has_ports(container)
            && self.has_volume(container)
            && self.has_network(container, settings)
    }

    fn has_ports(&self, container: &ContainerDetails) -> bool {
        let is_any = |wanted: &[PortRange], port: u16, protocol: Protocol| {
            wanted.iter().any(|range| range.contains(port, protocol))
        };
        let exposed = container.config.exposed_ports.iter().filter_map(|text| port::parse_range(text));
        let mut exposed = exposed.map(|range| (*range.ports.start(), range.protocol));
        let mut published = container.ports.iter();
        (self.exposed.is_empty() || exposed.any(|(port, protocol)| is_any(&self.exposed, port, protocol)))
            && (self.published.is_empty()
                || published.any(|port| {
                    is_any(&self.published, port.published, port.protocol)
                        || is_any(&self.published, port.target, port.protocol)
                }))
    }

    fn has_volume(&self, container: &ContainerDetails) -> bool {
        let is_wanted = |wanted: &str| {
            container.mounts.iter().any(|mount| {
                mount.name == wanted
                    || mount.source == Path::new(wanted)
                    || Path::new(&mount.target) == Path::new(wanted)
            })
        };
        !self.filters.has("volume") || self.filters.values("volume").any(is_wanted)
    }

    fn has_network(&self, container: &ContainerDetails, settings: &DaemonSettings) -> bool {
        let is_wanted = |wanted: &str| {
            let has_id = |id: &str| !wanted.is_empty() && id.starts_with(wanted);
            let predefined = Predefined::find(wanted, settings).map(Predefined::name);
            let requests = container.config.network_requests();
            requests.iter().any(|it| it.network == predefined.unwrap_or(wanted) || has_id(&it.network_id))
        };
        !self.filters.has("network") || self.filters.values("network").any(is_wanted)
    }
}

fn check_values(filters: &Filters, name: &str, noun: &str, known: &[&str]) -> Result<(), HttpError> {
    match filters.values(name).find(|value| !known.contains(value)) {
        None => Ok(()),
        Some(value) => Err(HttpError::invalid(format!(
            "invalid filter '{name}={value}': invalid value for {noun} ({value}): must be one of {}",
            known.join(", ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_engine::container::{ContainerConfig, ContainerState};
    use skep_runtime::PublishedPort;

    use super::*;

    fn settings() -> DaemonSettings {
        DaemonSettings {
            id: "test".to_owned(),
            hostname: String::new(),
            data_dir: "/data".into(),
            labels: Vec::new(),
            cgroup_version: "1".to_owned(),
            bridge_name: "skep0".to_owned(),
            bridge_address: "10.0.0.1/16".parse().unwrap(),
            registry_mirrors: Vec::new(),
            insecure_registries: Vec::new(),
        }
    }

    fn filter(text: &str) -> Result<ContainerFilter, HttpError> {
        let context = FilterContext {
            image_id: &|name| (name == "busybox").then(|| "sha256:1".to_owned()),
            created_ns: &|name| match name {
                "old" => Ok(5),
                _ => Err(HttpError::not_found(format!("No such container: {name}"))),
            },
        };
        ContainerFilter::new(Filters::parse(text).unwrap(), &context)
    }

    #[test]
    fn container_must_match_all_filters() {
        let mut config = ContainerConfig { exposed_ports: vec!["80/tcp".to_owned()], ..ContainerConfig::default() };
        config.spec.labels.insert("a".to_owned(), "b".to_owned());
        let container = ContainerDetails {
            id: "abc".to_owned(),
            name: "web-1".to_owned(),
            config: Arc::new(config),
            image_id: "sha256:1".to_owned(),
            state: ContainerState::Exited,
            created_ns: 10,
            finished_ns: 20,
            exit_code: 3,
            ports: vec![PublishedPort { published: 8080, target: 80, ..PublishedPort::default() }],
            ..ContainerDetails::default()
        };
        for (text, expected) in [
            ("", true),
            (r#"{"name":["^/web"],"id":["ab"],"label":["a=b"],"status":["exited"],"exited":["3"]}"#, true),
            (r#"{"ancestor":["busybox"],"since":["old"],"publish":["8000-8100"],"expose":["80"]}"#, true),
            (r#"{"health":["none"],"is-task":["false"],"network":["bridge"]}"#, true),
            (r#"{"exited":["0"]}"#, false),
            (r#"{"ancestor":["none"]}"#, false),
            (r#"{"before":["old"]}"#, false),
            (r#"{"network":["host"]}"#, false),
            (r#"{"volume":["data"]}"#, false),
            (r#"{"expose":["80/udp"]}"#, false),
        ] {
            assert_eq!(filter(text).unwrap().select(&container, &settings()), expected, "{text}");
        }
    }

    #[test]
    fn invalid_filters_have_the_same_errors_as_in_docker() {
        assert_eq!(
            filter(r#"{"status":["x"]}"#).unwrap_err().message,
            "invalid filter 'status=x': invalid value for state (x): must be one of created, running, paused, restarting, removing, exited, dead"
        );
        assert_eq!(filter(r#"{"exited":["x"]}"#).unwrap_err().message, "strconv.Atoi: parsing \"x\": invalid syntax");
        assert_eq!(filter(r#"{"since":["x"]}"#).unwrap_err().message, "No such container: x");
    }
}
