//! Tests how each Compose key is converted.

use skep_proto::model::stack::{IMAGE_LABEL, NAMESPACE_LABEL};
use skep_proto::pb::object_spec::Content;
use skep_proto::pb::service_spec::Mode;

use super::*;

#[test]
fn names_and_labels_are_the_same_as_in_docker() {
    let stack = stack(&(web("volumes: ['data:/data']\nlabels: [a=1]\ndeploy: {labels: {b: 2}}") + "volumes: {data: }"));
    let (service, container) = (stack.service("web"), stack.container("web"));
    assert_eq!(service.labels.keys().collect::<Vec<_>>(), ["b", IMAGE_LABEL, NAMESPACE_LABEL]);
    assert_eq!(container.labels.keys().collect::<Vec<_>>(), ["a", NAMESPACE_LABEL]);
    assert_eq!(container.mounts[0].source, "shop_data");
    assert_eq!(container.mounts[0].volume.as_ref().unwrap().labels[NAMESPACE_LABEL], "shop");
    let network = &stack.task("web").networks[0];
    assert_eq!((network.network.as_str(), &network.aliases[..]), ("shop_default", &["web".to_owned()][..]));
    assert_eq!([&stack.spec.objects[0].name, &stack.spec.objects[0].labels[NAMESPACE_LABEL]], ["shop_default", "shop"]);
}

#[test]
fn cache_marks_become_labels_of_the_service() {
    let volumes = "volumes: {pics: {x-skep: {cache: true}}, data: }";
    let table = [("", [true, false]), ("x-skep: {cache: true}", [true, true])];
    for (key, expected) in table {
        let stack = stack(&(web(&format!("volumes: ['pics:/pics', 'data:/data']\n{key}")) + volumes));
        let is_cache =
            |path| skep_proto::model::settings::ServiceSettings::of(&stack.service("web").labels).is_cache(path);
        assert_eq!(["/pics", "/data"].map(is_cache), expected, "{key}");
    }
}

#[test]
fn keys_meant_for_docker_compose_are_converted_to_swarm_settings() {
    let keys = "restart: on-failure:3\ncontainer_name: shop-web\nmem_limit: 1g\ncpu_quota: 50000\nscale: 2\ngpus: [{count: 2}]\n\
                devices: ['/dev/a:r']\npid: host\nsecurity_opt: ['no-new-privileges:true', 'label:type:a_t']\nentrypoint: ''\n\
                blkio_config: {device_read_bps: [{path: /dev/a, rate: 1k}], weight_device: [{path: /dev/a, weight: 20}]}\n\
                extra_hosts: {a: ['::1']}\ntmpfs: /run:size=1k,exec\nulimits: {nofile: 5}\npost_start: [{command: a b}]\n\
                healthcheck: {test: 'true', interval: 1m}\nenvironment: {T: '{{.Other}}', S: '{{.Task.Slot}}'}";
    let stack = stack(&(web(keys) + "  other: {image: o, links: ['web:www']}\n"));
    let (task, container) = (stack.task("web"), stack.container("web"));
    let restart = task.restart.as_ref().unwrap();
    assert_eq!((restart.condition(), restart.max_attempts), (pb::RestartCondition::OnFailure, 3));
    assert_eq!(task.networks[0].aliases, ["web", "shop-web", "www"]);
    assert_eq!(task.limits, Some(pb::Resources { nano_cpus: 500_000_000, memory_bytes: 1 << 30, pids: 0 }));
    assert_eq!(stack.service("web").mode, Some(Mode::Replicated(pb::Replicated { replicas: 2 })));
    assert_eq!((task.generic_reservations[0].kind.as_str(), task.generic_reservations[0].count), ("gpu", 2));
    let privileges = container.privileges.as_ref().unwrap();
    assert!(privileges.host_pid && privileges.no_new_privileges && privileges.selinux_options == ["type:a_t"]);
    let cgroup = container.cgroup.as_ref().unwrap();
    assert_eq!((cgroup.device_read_bps["/dev/a"], cgroup.device_weights["/dev/a"]), (1024, 20));
    assert_eq!([&privileges.devices[0].path, &privileges.devices[0].access], ["/dev/a", "r"]);
    assert_eq!([&container.command, &container.hosts], [&[""], &["::1 a"]]);
    let tmpfs = container.mounts[0].tmpfs.as_ref().unwrap();
    assert_eq!((tmpfs.size_bytes, tmpfs.options.concat()), (1024, "exec".to_owned()));
    assert_eq!((container.ulimits[0].soft, container.ulimits[0].hard), (5, 5));
    assert_eq!(container.post_start[0].command, ["a", "b"]);
    assert_eq!(container.health.as_ref().unwrap().test, ["CMD-SHELL", "true"]);
    assert_eq!(container.env, ["S={{.Task.Slot}}", "T={{\"{{\"}}.Other}}"]);
    assert_eq!(stack.notices(), [""; 0]);
}

#[test]
fn service_can_share_the_namespaces_of_another_container() {
    let keys = "pid: container:one\nipc: container:two\nnetwork_mode: container:vpn";
    let stack = stack(&(web(keys) + "  other: {image: o, links: ['web:www']}\n"));
    let container = stack.container("web");
    let privileges = container.privileges.as_ref().unwrap();
    assert_eq!([&privileges.pid_container, &privileges.ipc_container], ["one", "two"]);
    let network = pb::NetworkAttachment { network: "container:vpn".to_owned(), ..Default::default() };
    assert_eq!(stack.task("web").networks, [network]);
}

#[test]
fn mem_reservation_sets_the_soft_limit_and_the_default_reservation() {
    for (deploy, reserved) in [("", 8 << 20), ("\ndeploy: {resources: {reservations: {memory: 16m}}}", 16 << 20)] {
        let stack = stack(&web(&format!("mem_reservation: 8m{deploy}")));
        assert_eq!(stack.container("web").cgroup.as_ref().unwrap().memory_reservation_bytes, 8 << 20);
        assert_eq!(stack.task("web").reservations.as_ref().unwrap().memory_bytes, reserved);
        assert_eq!(stack.notices(), [""; 0]);
    }
}

#[test]
fn ports_are_read_in_short_and_long_syntax() {
    let stack =
        stack(&web("ports: [80, '22:22', '[::1]:53:53/udp', '[::]:22:22', '1-2:3-4', {target: 9, published: '10'}]"));
    let shown =
        |port: &pb::PortConfig| format!("{} {} {} {}", port.bind_address, port.published, port.target, port.protocol);
    let ports: Vec<String> = stack.service("web").ports.iter().map(shown).collect();
    assert_eq!(ports, [" 0 80 1", " 22 22 1", "::1 53 53 2", " 1 3 1", " 2 4 1", " 10 9 1"]);
}

#[test]
fn secrets_and_configs_are_read_from_every_kind_of_source() {
    let text = web("secrets: [a, {source: b, target: /b, mode: 0440}, {source: c, mode: '440'}]\nconfigs: [d]")
        + "secrets:\n  a: {file: a.txt}\n  b: {environment: TAG, name: own}\n  c: {external: true}\n\
           configs:\n  d: {content: v$TAG}\n";
    let stack = try_stack(&[("compose.yaml", &text), ("a.txt", "x\r\n")]).unwrap();
    let references: Vec<_> =
        stack.container("web").secrets.iter().map(|file| (&*file.name, &*file.target, file.mode)).collect();
    assert_eq!(references, [("shop_a", "a", 0o444), ("own", "/b", 0o440), ("c", "c", 0o440)]);
    let data = stack.spec.objects.iter().filter_map(|object| match &object.content {
        Some(Content::Secret(file) | Content::Config(file)) => Some((object.name.as_str(), &file.data[..])),
        _ => None,
    });
    assert_eq!(data.collect::<Vec<_>>(), [("shop_d", &b"v2"[..]), ("own", b"2"), ("shop_a", b"x\r\n")]);
}

#[test]
fn likely_mistakes_are_reported_as_notices() {
    let others = "  db: {image: d}\n  cache: {image: c, healthcheck: {test: 'true'}}\nsecrets: {a: {content: x}}\n";
    for (keys, notice) in [
        ("secrets: [{source: a, mode: 400}]", "the mode 400 is a decimal number and means 0620; write 0400"),
        ("volumes: [{type: tmpfs, target: /t, tmpfs: {mode: 1777}}]\nsecrets: [a]", "write 01777 for octal"),
        (
            "secrets: [{source: a, mode: 0400}, {source: a, target: b, mode: 292}, {source: a, target: c, mode: '400'}]",
            "",
        ),
        ("labels: {com.docker.stack.namespace: other}\nsecrets: [a]", "always the name of the stack"),
        ("labels: {com.docker.stack.namespace: shop}\nsecrets: [a]", ""),
        ("depends_on: {db: {condition: service_healthy}}\nsecrets: [a]", "shop_db has no health check"),
        ("depends_on: {cache: {condition: service_healthy}}\nsecrets: [a]", ""),
        ("ipc: host\nshm_size: 1g\nsecrets: [a]", "\"shm_size\" has no effect"),
        ("platform: linux/arm/v7\nsecrets: [a]", "the variant v7 has no effect"),
        ("platform: linux/arm64/v8\nsecrets: [a]", ""),
        ("logging: {driver: local, options: {tag: x}}\nsecrets: [a]", "the log option tag has no effect"),
        ("logging: {driver: json-file, options: {tag: x, mode: blocking}}\nsecrets: [a]", ""),
        ("logging: {options: {max-buffer-size: 4m}}\nsecrets: [a]", "only the mode non-blocking has a buffer"),
        ("logging: {options: {compress: true}}\nsecrets: [a]", "log files are not compressed"),
        ("logging: {driver: syslog, options: {tag: x, mode: non-blocking}}\nsecrets: [a]", ""),
    ] {
        let notices = stack(&(web(keys) + others)).notices().concat();
        assert!(notices.contains(notice) && notices.is_empty() == notice.is_empty(), "{keys}: {notices}");
    }
}

#[test]
fn tmpfs_can_have_no_permissions() {
    for keys in ["tmpfs: ['/t:mode=0']", "volumes: [{type: tmpfs, target: /t, tmpfs: {mode: 0}}]"] {
        assert_eq!(stack(&web(keys)).container("web").mounts[0].tmpfs.as_ref().unwrap().options, ["mode=0"]);
    }
}

#[test]
fn harmless_keys_cause_no_notice() {
    for (keys, top_level) in [
        ("init: true", "version: '3.8'\nname: other"),
        ("develop: {watch: []}\nattach: false\npull_policy: always\nruntime: runc", ""),
        ("ports: [{target: 80, name: web, app_protocol: http}]", ""),
        ("volumes: ['/a:/a:cached', {type: bind, source: /b, target: /b, consistency: delegated}]", ""),
        ("container_name: web\nnetwork_mode: host", ""),
        ("networks: [back]", "networks: {back: {driver: bridge}}"),
    ] {
        assert_eq!(stack(&(web(keys) + top_level)).notices(), [""; 0], "{keys}");
    }
}

#[test]
fn ignored_compose_keys_are_reported_as_notices() {
    let stack = stack(
        &(web("build: .\npull_policy: never\nnetwork_mode: host\nports: [80]\nx-other: 1") + "networks: {unused: }"),
    );
    let keys: Vec<&str> = stack.remarks.notices.iter().filter_map(|notice| notice.message.split('"').nth(1)).collect();
    assert_eq!(keys, ["build", "pull_policy", "ports", "unused"]);
    assert!(stack.service("web").ports.is_empty() && stack.spec.objects.is_empty());
}

#[test]
fn one_shot_dependency_is_restarted_only_on_failure() {
    let stack =
        stack(&(web("depends_on: {init: {condition: service_completed_successfully}}") + "  init: {image: i}\n"));
    let condition = |key| stack.task(key).restart.as_ref().unwrap().condition();
    assert_eq!([condition("init"), condition("web")], [pb::RestartCondition::OnFailure, pb::RestartCondition::Any]);
    let dependency = &stack.spec.services[1].dependencies[0];
    assert_eq!(
        (dependency.service.as_str(), dependency.condition()),
        ("shop_init", pb::DependencyCondition::Completed)
    );
}

#[test]
fn compose_extension_sets_skep_specific_options() {
    let keys = "deploy: {mode: replicated-job}\nx-skep:\n  job: {schedule: '@daily', timezone: Asia/Tokyo}\n  \
                placement: {anti_affinity: ['web:soft'], start_without_data: after=1s}";
    let stack = stack(&web(keys));
    assert_eq!(stack.service("web").job.as_ref().unwrap().schedule.as_ref().unwrap().timezone_rule, "JST-9");
    let placement = stack.task("web").placement.as_ref().unwrap();
    assert_eq!(placement.affinities, [pb::Affinity { service: "shop_web".to_owned(), anti: true, soft: true }]);
    assert_eq!(placement.volume_move_after_ms, Some(1_000));
}

#[test]
fn volume_move_is_refused_with_the_key_to_write() {
    let text = web("x-skep: {placement: {volume_move: after=0s}}");
    let error = try_stack(&[("compose.yaml", &text)]).err().unwrap().to_string();
    assert!(error.contains("write \"start_without_data\""), "{error}");
}

#[test]
fn default_network_can_be_configured_without_a_declaration() {
    let stack = stack(&web("networks: {default: {aliases: [www], priority: 1}}"));
    assert_eq!(stack.task("web").networks[0].aliases, ["web", "www"]);
    assert_eq!(stack.spec.objects[0].labels.keys().collect::<Vec<_>>(), [NAMESPACE_LABEL]);
}

#[test]
fn restart_condition_accepts_the_values_of_docker_run() {
    for (word, wanted) in [("unless-stopped", pb::RestartCondition::Any), ("no", pb::RestartCondition::None)] {
        let stack = stack(&web(&format!("deploy: {{restart_policy: {{condition: {word}}}}}")));
        assert_eq!(stack.task("web").restart.as_ref().unwrap().condition(), wanted);
    }
}

#[test]
fn external_secret_can_have_a_fixed_version() {
    let text = |name: &str| web("secrets: [key]") + &format!("secrets: {{key: {{external: true, name: {name}}}}}");
    let pinned = stack(&text("pw@3"));
    let file = &pinned.container("web").secrets[0];
    assert_eq!((file.name.as_str(), file.version, file.target.as_str()), ("pw", 3, "key"));
    assert!(try_stack(&[("compose.yaml", &text("pw@0"))]).is_err());
}

#[test]
fn single_replica_runs_its_pre_start_step_as_a_job() {
    let stack = stack(&web("pre_start: [{command: migrate}]"));
    assert_eq!(stack.container("web-pre-start-1").args, ["migrate"]);
    assert_eq!(stack.container("web").pre_start, []);
}

#[test]
fn single_replica_with_an_anonymous_volume_runs_pre_start_steps_inside_its_task() {
    let stack = stack(&web("volumes: [/data]\npre_start: [{command: a b, environment: [TAG]}, {image: tools}]"));
    let steps = &stack.container("web").pre_start;
    let first = steps[0].hook.as_ref().unwrap();
    assert_eq!((first.command.join(" "), first.env.concat()), ("a b".to_owned(), "TAG=2".to_owned()));
    assert_eq!((steps[1].image.as_str(), stack.spec.services.len()), ("tools", 1));
}

#[test]
fn service_with_several_replicas_runs_its_pre_start_steps_as_jobs() {
    let keys = "scale: 2\nuser: app\nentrypoint: serve\nports: [80]\nlabels: [proxy=yes]\ndepends_on: [db]\n\
                pre_start: [{command: migrate}, {image: tools}, {command: warm, per_replica: true}]";
    let stack = stack(&(web(keys) + "  db: {image: db}\n"));
    let waits = |service: &pb::StackService| {
        let names: Vec<&str> = service.dependencies.iter().map(|other| &other.service[5..]).collect();
        format!("{}: {}", &service.name()[5..], names.join(" "))
    };
    let mut order: Vec<String> = stack.spec.services.iter().map(waits).collect();
    order.sort();
    assert_eq!(
        order,
        [
            "db: ",
            "web-pre-start-1: db",
            "web-pre-start-2: db web-pre-start-1",
            "web: db web-pre-start-1 web-pre-start-2"
        ]
    );
    let [first, second] = ["web-pre-start-1", "web-pre-start-2"].map(|key| stack.container(key));
    assert_eq!([&first.image, &first.user, &second.image, &second.user], ["web", "app", "tools", ""]);
    assert!(first.args == ["migrate"] && first.command.is_empty() && !first.labels.contains_key("proxy"));
    assert!(stack.task("web-pre-start-1").networks[0].aliases.is_empty());
    assert!(stack.service("web-pre-start-1").ports.is_empty());
    assert_eq!(stack.container("web").pre_start.len(), 1);
}

#[test]
fn volumes_from_copies_the_mounts_of_other_services() {
    let others = "  x: {image: x, volumes_from: [y]}\n  y: {image: y, volumes: ['data:/data', '/srv:/srv'], tmpfs: /tmp}\n\
                  volumes: {data: {}}\n";
    let text = web("volumes: ['/own:/srv']\nvolumes_from: ['x:ro']") + others;
    let stack = stack(&text);
    let mounts: Vec<_> = stack.container("web").mounts.iter().map(|it| (it.source.as_str(), it.read_only)).collect();
    assert_eq!(mounts, [("/own", false), ("shop_data", true)]);
    let error = try_stack(&[("compose.yaml", &text.replace("data:/data", "/data"))]).unwrap_err().to_string();
    assert!(error.contains("cannot share /data, which belongs only to a task of shop_y"), "{error}");
}

#[test]
fn service_can_choose_how_it_reacts_to_a_secret_update() {
    let keys = "secrets: [{source: a, x-skep: {on_change: roll}}, {source: b, x-skep: {on_change: 'signal:USR1'}}]";
    let stack = stack(&(web(keys) + "secrets: {a: {external: true}, b: {content: x}}\n"));
    let reactions: Vec<_> = stack.container("web").secrets.iter().map(|it| (it.roll, it.signal.as_str())).collect();
    assert_eq!(reactions, [(true, ""), (false, "USR1")]);
    assert!(stack.notices()[0].contains("applies only to `skep secret update`"), "{:?}", stack.notices());
}

#[test]
fn rollback_config_accepts_the_same_values_as_update_config() {
    let stack = stack(&web("deploy:\n  update_config: &both {failure_action: rollback}\n  rollback_config: *both"));
    let service = stack.service("web");
    assert_eq!(service.update.as_ref().unwrap().failure_action(), pb::FailureAction::Rollback);
    assert_eq!(service.rollback.as_ref().unwrap().failure_action(), pb::FailureAction::Pause);
    assert_eq!(stack.notices(), ["compose.yaml:6: a failed rollback pauses, because it cannot be rolled back"]);
}
