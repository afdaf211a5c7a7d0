//! Converts the spec of a service to Compose keys.

use serde_json::Value;
use serde_yaml::Mapping;
use skep_image_reference::ImageReference;
use skep_proto::model::template::pieces;

use super::fields::Form::{Bytes, NanoCpus, Nanoseconds, Same};
use super::fields::{Rule, each, remaining, take, take_text, take_texts, transfer};
use super::stack::{StackWriter, decoded, take_labels};
use super::text::{set, yaml};
use crate::migrate::model::{DockerService, items, text};

const CONTAINER: &str = "/TaskTemplate/ContainerSpec";

const CONTAINER_RULES: [Rule; 27] = [
    ("/Image", "image", Same, ""),
    ("/Command", "entrypoint", Same, ""),
    ("/Args", "command", Same, ""),
    ("/Dir", "working_dir", Same, ""),
    ("/User", "user", Same, ""),
    ("/Groups", "group_add", Same, ""),
    ("/Hostname", "hostname", Same, ""),
    ("/Init", "init", Same, ""),
    ("/TTY", "tty", Same, ""),
    ("/OpenStdin", "stdin_open", Same, ""),
    ("/ReadOnly", "read_only", Same, ""),
    ("/StopSignal", "stop_signal", Same, ""),
    ("/StopGracePeriod", "stop_grace_period", Nanoseconds, "10s"),
    ("/Healthcheck/Test", "healthcheck.test", Same, ""),
    ("/Healthcheck/Interval", "healthcheck.interval", Nanoseconds, "0s"),
    ("/Healthcheck/Timeout", "healthcheck.timeout", Nanoseconds, "0s"),
    ("/Healthcheck/Retries", "healthcheck.retries", Same, "0"),
    ("/Healthcheck/StartPeriod", "healthcheck.start_period", Nanoseconds, "0s"),
    ("/Healthcheck/StartInterval", "healthcheck.start_interval", Nanoseconds, "0s"),
    ("/DNSConfig/Nameservers", "dns", Same, ""),
    ("/DNSConfig/Search", "dns_search", Same, ""),
    ("/DNSConfig/Options", "dns_opt", Same, ""),
    ("/Sysctls", "sysctls", Same, ""),
    ("/CapabilityAdd", "cap_add", Same, ""),
    ("/CapabilityDrop", "cap_drop", Same, ""),
    ("/OomScoreAdj", "oom_score_adj", Same, "0"),
    ("/Isolation", "isolation", Same, "default"),
];

const SERVICE_RULES: [Rule; 14] = [
    ("/TaskTemplate/LogDriver/Name", "logging.driver", Same, ""),
    ("/TaskTemplate/LogDriver/Options", "logging.options", Same, ""),
    ("/Mode/Replicated/Replicas", "deploy.replicas", Same, "1"),
    ("/EndpointSpec/Mode", "deploy.endpoint_mode", Same, "vip"),
    ("/TaskTemplate/Resources/Limits/NanoCPUs", "deploy.resources.limits.cpus", NanoCpus, "0"),
    ("/TaskTemplate/Resources/Limits/MemoryBytes", "deploy.resources.limits.memory", Bytes, "0"),
    ("/TaskTemplate/Resources/Limits/Pids", "deploy.resources.limits.pids", Same, "0"),
    ("/TaskTemplate/Resources/Reservations/NanoCPUs", "deploy.resources.reservations.cpus", NanoCpus, "0"),
    ("/TaskTemplate/Resources/Reservations/MemoryBytes", "deploy.resources.reservations.memory", Bytes, "0"),
    ("/TaskTemplate/RestartPolicy/Condition", "deploy.restart_policy.condition", Same, "any"),
    ("/TaskTemplate/RestartPolicy/Delay", "deploy.restart_policy.delay", Nanoseconds, "5s"),
    ("/TaskTemplate/RestartPolicy/MaxAttempts", "deploy.restart_policy.max_attempts", Same, "0"),
    ("/TaskTemplate/RestartPolicy/Window", "deploy.restart_policy.window", Nanoseconds, "0s"),
    ("/TaskTemplate/Placement/MaxReplicas", "deploy.placement.max_replicas_per_node", Same, "0"),
];

const UPDATE_RULES: [Rule; 6] = [
    ("/Parallelism", "parallelism", Same, "1"),
    ("/Delay", "delay", Nanoseconds, "0s"),
    ("/FailureAction", "failure_action", Same, "pause"),
    ("/Monitor", "monitor", Nanoseconds, "5s"),
    ("/MaxFailureRatio", "max_failure_ratio", Same, "0"),
    ("/Order", "order", Same, "stop-first"),
];

const ULIMIT_RULES: [Rule; 2] = [("/Soft", "soft", Same, ""), ("/Hard", "hard", Same, "")];

const RESOURCE_RULES: [Rule; 2] = [
    ("/DiscreteResourceSpec/Kind", "discrete_resource_spec.kind", Same, ""),
    ("/DiscreteResourceSpec/Value", "discrete_resource_spec.value", Same, ""),
];

impl StackWriter<'_> {
    /// Returns the keys of a service, and reports each field that has no key.
    pub(super) fn service(&mut self, service: &DockerService, key: &str) -> Mapping {
        let (mut spec, mut out) = (service.original_spec().clone(), Mapping::new());
        if let Some(container) = spec.pointer_mut(CONTAINER) {
            self.describe_image(text(container, "/Image"));
            transfer(container, &CONTAINER_RULES, &mut out);
            self.environment(container, &mut out);
            set(&mut out, "labels", take_labels(container, "/Labels"));
            hosts_and_ulimits(container, &mut out);
            self.privileges(container, key, &mut out);
            self.mounts(service, container, &mut out);
            self.files(container, &mut out);
        }
        self.ports(service, &mut spec, &mut out);
        self.networks(service, key, &mut spec, &mut out);
        transfer(&mut spec, &SERVICE_RULES, &mut out);
        self.mode(&mut spec, &mut out);
        self.placement(service, &mut spec, &mut out);
        for (pointer, path) in
            [("/UpdateConfig", "deploy.update_config"), ("/RollbackConfig", "deploy.rollback_config")]
        {
            set(
                &mut out,
                path,
                spec.pointer_mut(pointer).map(|from| converted(from, &UPDATE_RULES)).unwrap_or_default(),
            );
        }
        let generic = each(&mut spec, "/TaskTemplate/Resources/Reservations/GenericResources");
        let generic: Vec<Mapping> =
            generic.map(|from| converted(from, &RESOURCE_RULES)).filter(|it| !it.is_empty()).collect();
        set(&mut out, "deploy.resources.reservations.generic_resources", generic);
        set(&mut out, "deploy.labels", take_labels(&mut spec, "/Labels"));
        // The name is the key, and the counter of forced updates is no setting.
        take(&mut spec, "/Name");
        take(&mut spec, "/TaskTemplate/ForceUpdate");
        if text(&spec, "/TaskTemplate/Runtime") == "container" {
            take(&mut spec, "/TaskTemplate/Runtime");
        }
        for field in remaining(&spec, "Spec") {
            self.chore(format!("the file lacks {field}, because Skep has no such key"));
        }
        out
    }

    fn describe_image(&mut self, image: &str) {
        let Ok(name) = ImageReference::parse(image) else { return };
        self.note(match name.digest() {
            Some(_) => "the file keeps the digest of its image; an import pulls it from the registry in advance",
            None => "its image has no digest, and may exist only on some nodes; import on each node before the deploy",
        });
        if name.digest().is_some() || name.registry() != "docker.io" {
            let note = "Docker shows no logins; if it needs one, use `skep login` on each node before the import, and \
                        deploy with --with-registry-auth";
            self.export.report.note(&format!("registry {}", name.registry()), note);
        }
    }

    fn environment(&mut self, container: &mut Value, out: &mut Mapping) {
        let mut variables = Mapping::new();
        for line in take_texts(container, "/Env") {
            let Some((name, value)) = line.split_once('=') else {
                self.chore(format!("the file does not unset the variable {line}; set it, or remove it from the image"));
                continue;
            };
            if pieces(value).is_err() {
                self.chore(format!("Skep does not expand the template in the variable {name}; use plain placeholders"));
            }
            variables.insert(name.into(), value.into());
        }
        set(out, "environment", variables);
    }

    fn privileges(&mut self, container: &mut Value, key: &str, out: &mut Mapping) {
        let Some(from) = container.get_mut("Privileges") else { return };
        let mut options = Vec::new();
        for (pointer, option) in
            [("/NoNewPrivileges", "no-new-privileges"), ("/SELinuxContext/Disable", "label=disable")]
        {
            if take(from, pointer) == true {
                options.push(option.to_owned());
            }
        }
        for part in ["User", "Role", "Type", "Level"] {
            let value = take_text(from, &format!("/SELinuxContext/{part}"));
            if !value.is_empty() {
                options.push(format!("label={}:{value}", part.to_ascii_lowercase()));
            }
        }
        if take_text(from, "/AppArmor/Mode") == "disabled" {
            options.push("apparmor=unconfined".to_owned());
        }
        match take_text(from, "/Seccomp/Mode").as_str() {
            "unconfined" => options.push("seccomp=unconfined".to_owned()),
            "custom" => {
                self.add_file(&format!("seccomp/{key}.json"), decoded(&take_text(from, "/Seccomp/Profile")));
                options.push(format!("seccomp=seccomp/{key}.json"));
            }
            _ => {}
        }
        set(out, "security_opt", options);
    }

    fn mode(&mut self, spec: &mut Value, out: &mut Mapping) {
        let modes = [("Global", "global"), ("GlobalJob", "global-job"), ("ReplicatedJob", "replicated-job")];
        let mode = modes.iter().find(|(name, _)| spec["Mode"][name].is_object()).map_or("", |(_, mode)| *mode);
        set(out, "deploy.mode", mode);
        let concurrent = take(spec, "/Mode/ReplicatedJob/MaxConcurrent").as_u64().unwrap_or(1);
        let total = take(spec, "/Mode/ReplicatedJob/TotalCompletions").as_u64().unwrap_or(concurrent);
        if total != 1 {
            set(out, "deploy.replicas", total);
        }
        if concurrent < total {
            self.chore(format!(
                "the file runs all {total} tasks at once, because Compose has no MaxConcurrent={concurrent}"
            ));
        }
        if mode.ends_with("job") {
            self.chore("it is a job, so the deploy runs it again; remove it from the file if it must not run");
        }
        if out.get("deploy").is_some_and(|deploy| deploy["replicas"] == 0) {
            self.note("it has 0 replicas, also in the file");
        }
    }

    fn ports(&mut self, service: &DockerService, spec: &mut Value, out: &mut Mapping) {
        let mut ports = Vec::new();
        for from in each(spec, "/EndpointSpec/Ports") {
            let (target, published, protocol, mode) = published_port(service, from);
            for field in ["/TargetPort", "/PublishedPort", "/Protocol", "/PublishMode"] {
                take(from, field);
            }
            let (mut long, protocol) = (Mapping::new(), if protocol == "tcp" { "" } else { &protocol });
            set(&mut long, "target", target);
            if published != 0 {
                set(&mut long, "published", published);
                self.note(format!("Docker holds port {published} until docker-stop.sh has run"));
            }
            set(&mut long, "protocol", protocol);
            set(&mut long, "mode", if mode == "ingress" { "" } else { &mode });
            let is_short = published != 0 && long.len() == 2;
            ports.push(if is_short { format!("{published}:{target}").into() } else { yaml(&long) });
        }
        set(out, "ports", ports);
    }
}

/// Returns the target, the published number, the protocol and the mode of a port. A number that Docker
/// has chosen counts as published, because clients know it.
pub(super) fn published_port(service: &DockerService, port: &Value) -> (u64, u64, String, String) {
    let or = |pointer, default| Some(text(port, pointer)).filter(|it| !it.is_empty()).unwrap_or(default).to_owned();
    let is_same = |given: &&Value| ["TargetPort", "Protocol", "PublishMode"].iter().all(|key| given[key] == port[key]);
    let number = |port: &Value| port["PublishedPort"].as_u64().filter(|number| *number != 0);
    let published = number(port).or_else(|| items(&service.endpoint, "/Ports").iter().find(is_same).and_then(number));
    (
        port["TargetPort"].as_u64().unwrap_or(0),
        published.unwrap_or(0),
        or("/Protocol", "tcp"),
        or("/PublishMode", "ingress"),
    )
}

fn converted(from: &mut Value, rules: &[Rule]) -> Mapping {
    let mut out = Mapping::new();
    transfer(from, rules, &mut out);
    out
}

fn hosts_and_ulimits(container: &mut Value, out: &mut Mapping) {
    let mut hosts = Vec::new();
    for line in take_texts(container, "/Hosts") {
        let mut words = line.split_whitespace();
        let address = words.next().unwrap_or_default();
        hosts.extend(words.map(|name| format!("{name}={address}")));
    }
    set(out, "extra_hosts", hosts);
    let limits =
        each(container, "/Ulimits").map(|it| (take_text(it, "/Name").into(), converted(it, &ULIMIT_RULES).into()));
    set(out, "ulimits", limits.collect::<Mapping>());
}
