use std::assert_matches;
use std::time::Duration;

use skep_proto::model::{
    Autoscale, Availability, Constraint, ContainerSpec, MinAvailable, NodeRole, Protocol, ServiceName, UpdateConfig,
};

use super::*;

pub(super) fn replicated(replicas: u32) -> ServiceSpec {
    in_mode(Mode::Replicated { replicas })
}

pub(super) fn in_mode(mode: Mode) -> ServiceSpec {
    ServiceSpec { mode, ..spec() }
}

fn spec() -> ServiceSpec {
    ServiceSpec {
        name: ServiceName::new("web").unwrap(),
        labels: BTreeMap::new(),
        task: TaskSpec {
            container: ContainerSpec { image: "nginx:1.27".into(), ..ContainerSpec::default() },
            ..TaskSpec::default()
        }
        .into(),
        mode: Mode::Replicated { replicas: 3 },
        job: skep_proto::model::JobSettings::default(),
        ports: Vec::new(),
        endpoint_mode: Default::default(),
        update: UpdateConfig::default(),
        rollback: UpdateConfig::default(),
        autoscale: None,
        routes: Vec::new(),
        min_available: MinAvailable::default(),
    }
}

/// Changes one thing in a valid spec and returns the result of the check.
fn with(change: impl FnOnce(&mut ServiceSpec)) -> Result<(), Invalid> {
    let mut spec = spec();
    change(&mut spec);
    service(&spec)
}

fn port(published: u16, mode: PublishMode) -> PortConfig {
    PortConfig::new(Protocol::Tcp, 80, published, mode)
}

#[test]
fn default_service_spec_is_valid() {
    assert_eq!(service(&spec()), Ok(()));
}

#[test]
fn malformed_image_reference_is_refused() {
    let check = |image: &str| with(|spec| spec.task.container.image = image.to_owned());
    assert_eq!(check(&format!("localhost:5000/web:1@sha512:{}", "a".repeat(128))), Ok(()));
    for bad in ["", "Nginx", "nginx@sha256:12"] {
        assert!(matches!(check(bad), Err(Invalid::Text { field: "an image", .. })), "{bad}");
    }
}

/// Docker Swarm restarts a task forever if the restart window is shorter than the delay.
#[test]
fn restart_window_must_be_long_enough_for_all_restart_attempts() {
    let check = |delay_ms, attempts, window_ms| {
        restart(&RestartPolicy {
            delay: Duration::from_millis(delay_ms),
            max_attempts: attempts,
            window: Some(Duration::from_millis(window_ms)),
            ..RestartPolicy::default()
        })
    };
    assert_matches!(check(5_000, Some(3), 15_000), Err(Invalid::RestartWindow { least_ms: 15_000, .. }));
    assert_eq!(check(5_000, Some(3), 15_001), Ok(()));
    assert_eq!(check(0, Some(3), 1), Ok(()));
    assert_eq!(check(5_000, None, 1), Ok(()));
}

#[test]
fn duplicate_published_port_is_refused() {
    let (ingress, host) = (PublishMode::Ingress, PublishMode::Host);
    let check = |a, b| with(|spec| spec.ports = vec![a, b]);
    assert_eq!(check(port(80, ingress), port(80, host)), Err(Invalid::PortTwice { port: 80 }));
    assert_eq!(check(port(80, ingress), port(80, ingress)), Err(Invalid::PortTwice { port: 80 }));
    assert_eq!(check(port(80, ingress), port(81, host)), Ok(()));
    assert_eq!(check(port(0, ingress), port(0, ingress)), Ok(()), "the allocator chooses two numbers");
}

#[test]
fn port_can_be_published_on_addresses_that_do_not_overlap() {
    let on = |address: &str| PortConfig { bind_address: address.parse().ok(), ..port(80, PublishMode::Ingress) };
    let is_valid = |ports: &[PortConfig]| with(|spec| spec.ports = ports.to_vec()).is_ok();
    assert!(is_valid(&[on("127.0.0.1"), on("::1")]) && is_valid(&[on("::"), on("0.0.0.0")]));
    assert!(!is_valid(&[on("127.0.0.1"), on("0.0.0.0")]) && !is_valid(&[on(""), on("::1")]));
    assert!(is_valid(&[on("127.0.0.1"), on("127.0.0.2"), on("::1"), on("::2")]));
    assert!(!is_valid(&[on("127.0.0.1"), on("::1"), on("127.0.0.1")]));
    assert!(!is_valid(&[on("127.0.0.1"), PortConfig { target: 7, ..on("::1") }]));
}

#[test]
fn autoscaled_replicas_cannot_share_a_host_port() {
    let check = |max_replicas: Option<u32>, per_node: u32| {
        with(|spec| {
            spec.mode = Mode::Replicated { replicas: 1 };
            spec.ports = vec![port(8080, PublishMode::Host)];
            spec.task.placement.max_replicas_per_node = Some(per_node);
            spec.autoscale = max_replicas.map(|max_replicas| Autoscale {
                min_replicas: 1,
                max_replicas,
                cpu_percent: Some(70),
                memory_percent: None,
                metric: None,
                quiet: Duration::ZERO,
            });
        })
    };
    assert_eq!(check(Some(8), 3), Err(Invalid::HostPort { port: 8080, replicas: 8, per_node: 3 }));
    assert_eq!(check(Some(8), 1), Ok(()));
    assert_eq!(check(Some(1), 3), Ok(()));
    assert_eq!(check(None, 3), Ok(()));
}

#[test]
fn constraints_that_no_node_can_satisfy_are_refused() {
    let check = |key: &str, value: &str| {
        let constraint = Constraint::new(key, true, value);
        with(|spec| spec.task.placement.constraints = vec![constraint])
    };
    assert_eq!(check("node.labels.zone", "a"), Ok(()));
    assert_eq!(check("node.role", "worker"), Ok(()));
    assert_eq!(check("node.ip", "10.0.0.0/8"), Ok(()));
    assert_eq!(check("node.ip", "fe80::1"), Ok(()));
    for (key, value) in [("node.rule", "worker"), ("node.role", "boss"), ("node.ip", "999"), ("node.ip", "10.0.0.0/33")]
    {
        assert!(check(key, value).is_err(), "{key}=={value}");
    }
    assert!(check("node.hostname", " ").is_err());
    assert!(with(|spec| spec.task.placement.spread = vec![String::new()]).is_err());
    assert!(with(|spec| spec.task.placement.spread = vec!["com.example.zone".into()]).is_ok());
    assert!(with(|spec| spec.task.placement.spread = vec!["node.labels.zone".into()]).is_ok());
}

#[test]
fn spec_with_too_much_text_is_refused() {
    type Change = fn(&mut ServiceSpec, String);
    let changes: [Change; 6] = [
        |spec, text| spec.task.container.args = vec![text],
        |spec, text| spec.task.container.dir = format!("/{text}"),
        |spec, text| spec.task.container.user = text,
        |spec, text| spec.task.container.labels = BTreeMap::from([("a".into(), text)]),
        |spec, text| spec.labels = BTreeMap::from([(text, String::new())]),
        |spec, value| {
            spec.task.placement.constraints = vec![Constraint::new("node.labels.a", true, &value)];
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let result = with(|spec| change(spec, "x".repeat(SERVICE_TEXT_BYTES_MAX)));
        assert!(matches!(result, Err(Invalid::TooMany { .. })), "{number}: {result:?}");
    }
    let empty = with(|spec| spec.task.container.args = vec![String::new(); SERVICE_TEXT_BYTES_MAX]);
    assert_matches!(empty, Err(Invalid::TooMany { .. }));
}

#[test]
fn invalid_node_names_are_refused() {
    for (name, is_valid) in [("db 1".to_owned(), true), ("a\nb".to_owned(), false), ("x".repeat(5_000), false)] {
        let spec =
            NodeSpec { name, labels: BTreeMap::new(), availability: Availability::Active, role: NodeRole::Worker };
        assert_eq!(node(&spec).is_ok(), is_valid);
    }
}

#[test]
fn node_labels_with_too_much_text_are_refused() {
    let node_with = |bytes| {
        let labels = BTreeMap::from([("a".to_owned(), "x".repeat(bytes))]);
        node(&NodeSpec { name: String::new(), labels, availability: Availability::Active, role: NodeRole::Worker })
    };
    assert_eq!(node_with(NODE_LABELS_BYTES_MAX - 2), Ok(()));
    let message = node_with(NODE_LABELS_BYTES_MAX).unwrap_err().to_string();
    assert_eq!(message, "use 32770 bytes of labels on one node: at most 32768 are supported");
}

#[test]
fn spec_with_too_many_restart_attempts_is_refused() {
    let attempts = |max_attempts| with(|spec| spec.task.restart.max_attempts = max_attempts);
    assert_eq!((attempts(None), attempts(Some(10_000))), (Ok(()), Ok(())));
    assert_matches!(attempts(Some(10_001)), Err(Invalid::Number { .. }));
}

#[test]
fn global_service_cannot_set_min_available() {
    let keep = |mode| with(|spec| (spec.mode, spec.min_available) = (mode, MinAvailable::Tasks(9)));
    assert_eq!(keep(Mode::Replicated { replicas: 3 }), Ok(()), "the minimum may exceed the number of replicas");
    assert_eq!(keep(Mode::Global), Err(Invalid::GlobalMinimum));
}

#[test]
fn single_writer_service_cannot_use_start_first_updates() {
    use skep_proto::model::OnDisconnect;
    let stop_after = |start_first| {
        with(|spec| {
            spec.task.on_disconnect = OnDisconnect::StopAfter(Duration::from_secs(30));
            spec.update.start_first = start_first;
        })
    };
    assert_eq!(stop_after(false), Ok(()));
    assert_eq!(stop_after(true), Err(Invalid::StartFirst));
}

#[test]
fn strings_that_exceed_linux_limits_are_refused() {
    let ids = "{{.Service.Name}}-{{.Task.Slot}}-{{.Task.ID}}";
    let hostname = |name: &str, text: &str, replicas: u32| {
        with(|spec| {
            spec.name = ServiceName::new(name).unwrap();
            spec.mode = Mode::Replicated { replicas };
            spec.task.container.hostname = text.into();
        })
    };
    assert_eq!(hostname(&"a".repeat(36), ids, 9), Ok(()), "36, 1, 25 and two dashes are 64");
    for (name, text, replicas) in
        [(&"a".repeat(43)[..], ids, 1), (&"a".repeat(36), ids, 10), ("web", &"a".repeat(65), 1)]
    {
        let error = hostname(name, text, replicas).unwrap_err();
        assert!(matches!(error, Invalid::TooLong { max: 64, .. }), "{error}");
    }
    let global = with(|spec| {
        spec.mode = Mode::Global;
        spec.task.container.hostname = "{{.Task.Name}}-host-name".into();
    });
    assert!(
        matches!(global, Err(Invalid::TooLong { length: 65, .. })),
        "the slot of a global task is its node: {global:?}"
    );
    let container = |change: fn(&mut ContainerSpec)| with(|spec| change(&mut spec.task.container));
    assert_eq!(container(|spec| spec.args = vec!["x".repeat(131_071)]), Ok(()));
    let cases: [fn(&mut ContainerSpec); 5] = [
        |spec| spec.args = vec!["x".repeat(131_072)],
        |spec| spec.env = vec![format!("A={}", "x".repeat(131_070))],
        |spec| spec.dir = format!("/{}", "x".repeat(256)),
        |spec| spec.dir = "/x".repeat(2_048),
        |spec| spec.command = vec!["x".repeat(256)],
    ];
    for change in cases {
        let error = container(change).unwrap_err();
        assert!(matches!(error, Invalid::TooLong { .. }) && error.to_string().len() < 300, "{error}");
    }
}

#[test]
fn environment_that_is_too_large_after_expansion_is_refused() {
    let grown = with(|spec| {
        spec.labels = [("big".to_owned(), "x".repeat(100_000))].into();
        spec.task.container.env = (0..6).map(|n| format!("V{n}={{{{.Service.Labels.big}}}}")).collect();
    });
    assert_matches!(grown, Err(Invalid::TooMany { .. }));
}

#[test]
fn error_message_contains_the_invalid_placement_preference() {
    let error = with(|spec| spec.task.placement.spread = vec!["node.zone".into()]).unwrap_err();
    assert!(error.to_string().starts_with("use the placement preference \"spread=node.zone\""), "{error}");
}
