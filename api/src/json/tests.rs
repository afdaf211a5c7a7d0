//! Pins the JSON of a service, with its null fields, because templates see them.

use std::collections::BTreeMap;

use serde_json::Value;
use skep_proto::pb;
use skep_proto::pb::service_spec::Mode;

use super::service::service;

fn texts(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

fn map<T>(key: &str, value: impl Into<T>) -> BTreeMap<String, T> {
    [(key.to_owned(), value.into())].into()
}

/// Returns a mount of each kind. Each one has the options of all kinds, but must show only its own.
fn mounts() -> Vec<pb::Mount> {
    let mount = |kind| pb::Mount {
        kind,
        source: "source".into(),
        target: "/target".into(),
        read_only: true,
        subpath: "subpath".into(),
        bind: Some(pb::BindOptions {
            propagation: "rslave".into(),
            non_recursive: true,
            create_source: true,
            read_only_non_recursive: true,
            read_only_force_recursive: true,
        }),
        volume: Some(pb::VolumeOptions {
            no_copy: true,
            labels: map("volume", "label"),
            driver: "local".into(),
            driver_options: map("type", "nfs"),
        }),
        tmpfs: Some(pb::TmpfsOptions { size_bytes: 9, mode: 0o700, options: texts("exec a=b=c") }),
    };
    (0..=4).map(mount).collect()
}

fn file(signal: &str) -> pb::FileReference {
    pb::FileReference {
        id: vec![1; 16],
        name: "file".into(),
        target: "/file".into(),
        uid: "1".into(),
        gid: "2".into(),
        mode: 0o400,
        version: 3,
        signal: signal.into(),
        roll: signal.is_empty(),
    }
}

fn privileges() -> pb::Privileges {
    pb::Privileges {
        privileged: true,
        no_new_privileges: true,
        seccomp: "{}".into(),
        apparmor: "profile".into(),
        devices: vec![pb::Device { host_path: "/dev/a".into(), path: "/dev/b".into(), access: "rw".into() }],
        device_rules: texts("rule"),
        host_pid: true,
        host_ipc: true,
        host_uts: true,
        host_cgroup: true,
        selinux_disabled: true,
        selinux_options: texts("user:old user:u role:r type:t level: filetype:f"),
        pid_container: "db".into(),
        ipc_container: String::new(),
    }
}

fn cgroup() -> pb::CgroupSettings {
    pb::CgroupSettings {
        cpu_shares: 1,
        cpuset_cpus: "0-1".into(),
        cpuset_mems: "0".into(),
        memory_swap_bytes: -1,
        memory_swappiness: Some(0),
        blkio_weight: 2,
        oom_kill_disable: true,
        cpu_quota_us: 3,
        cpu_period_us: 4,
        device_weights: map("/dev/a", 5_u64),
        device_read_bps: map("/dev/a", 6_u64),
        device_write_bps: map("/dev/a", 7_u64),
        device_read_iops: map("/dev/a", 8_u64),
        device_write_iops: map("/dev/a", 9_u64),
        memory_reservation_bytes: 10,
    }
}

fn container() -> pb::ContainerSpec {
    let hook =
        pb::Hook { command: texts("hook"), user: "u".into(), dir: "/h".into(), env: texts("H=1"), privileged: true };
    pb::ContainerSpec {
        image: "web:1".into(),
        image_digest: "web@sha256:1".into(),
        command: texts("sh"),
        args: texts("-c true"),
        env: texts("A=b"),
        labels: map("container", ""),
        dir: "/dir".into(),
        user: "user".into(),
        groups: texts("group"),
        hostname: "host".into(),
        domainname: "domain".into(),
        read_only: true,
        tty: true,
        open_stdin: true,
        init: true,
        stop_signal: "INT".into(),
        stop_grace_ms: 11,
        cap_add: texts("CAP_KILL"),
        cap_drop: texts("ALL"),
        hosts: vec!["10.0.0.1 a".into()],
        dns: texts("10.0.0.2"),
        dns_search: texts("search"),
        dns_options: texts("debug"),
        mounts: mounts(),
        secrets: vec![file("HUP")],
        configs: vec![file("")],
        health: Some(pb::HealthCheck {
            test: texts("CMD check"),
            interval_ms: 1,
            timeout_ms: 2,
            retries: 3,
            start_period_ms: 4,
            start_interval_ms: 5,
        }),
        sysctls: map("sysctl", "1"),
        ulimits: vec![pb::Ulimit { name: "nofile".into(), soft: 0, hard: -1 }],
        oom_score_adj: -5,
        privileges: Some(privileges()),
        shm_bytes: 12,
        cgroup: Some(cgroup()),
        log_driver: Some(pb::LogDriver { name: "local".into(), options: map("max-file", "2") }),
        post_start: vec![hook.clone()],
        pre_stop: vec![pb::Hook::default()],
        pre_start: vec![pb::PreStartStep { image: "init".into(), hook: Some(hook) }],
    }
}

fn task() -> pb::TaskSpec {
    let constraint =
        |key: &str| pb::Constraint { key: key.into(), equal: true, value: "a".into(), ..Default::default() };
    pb::TaskSpec {
        container: Some(container()),
        limits: Some(pb::Resources { nano_cpus: 1, memory_bytes: 2, pids: 3 }),
        reservations: Some(pb::Resources { nano_cpus: 4, memory_bytes: 5, pids: 6 }),
        generic_reservations: vec![
            pb::GenericResource { kind: "gpu".into(), count: 2, names: Vec::new() },
            pb::GenericResource { kind: "ssd".into(), count: 0, names: texts("a b") },
        ],
        restart: Some(pb::RestartPolicy {
            condition: pb::RestartCondition::OnFailure.into(),
            delay_ms: 1,
            delay_rest_ns: 2,
            max_attempts: 3,
            window_ms: 4,
            max_delay_ms: 5,
        }),
        placement: Some(pb::Placement {
            constraints: vec![constraint("node.labels.must")],
            preferred: vec![constraint("node.labels.may")],
            spread: texts("node.labels.zone"),
            max_replicas_per_node: 1,
            platforms: vec![pb::Platform { os: "linux".into(), architecture: "amd64".into() }],
            affinities: vec![pb::Affinity { service: "db".into(), anti: true, soft: false }],
            binpack: true,
            priority: 2,
            volume_move_after_ms: Some(0),
            rebalance_every_ms: 3,
        }),
        networks: vec![pb::NetworkAttachment {
            network: "net".into(),
            aliases: texts("alias"),
            driver_options: map("option", "1"),
        }],
        force_update: 7,
        stop_after_ms: 8,
    }
}

fn full_spec() -> pb::ServiceSpec {
    let update = pb::UpdateConfig {
        parallelism: 1,
        delay_ms: 2,
        delay_rest_ns: 3,
        start_first: true,
        monitor_ms: 4,
        failure_action: pb::FailureAction::Rollback.into(),
        max_failure_ratio: 0.4,
        deadline_ms: 5,
    };
    let schedule =
        pb::Schedule { cron: "@daily".into(), timezone: "UTC".into(), skip_missed: true, ..Default::default() };
    pb::ServiceSpec {
        name: "web".into(),
        labels: map("service", "label"),
        task: Some(task()),
        mode: Some(Mode::ReplicatedJob(pb::ReplicatedJob { max_concurrent: 0, total_completions: 5 })),
        job: Some(pb::JobSettings {
            backoff_limit: Some(0),
            time_limit_ms: 1,
            remove_after_ms: 2,
            history: 3,
            concurrency: pb::ConcurrencyPolicy::Replace.into(),
            schedule: Some(schedule),
        }),
        ports: vec![pb::PortConfig {
            protocol: pb::Protocol::Udp.into(),
            target: 53,
            published: 5353,
            mode: pb::PublishMode::Host.into(),
            bind_address: "127.0.0.1".into(),
            local_only: true,
            is_private: true,
        }],
        update: Some(update),
        rollback: Some(pb::UpdateConfig { failure_action: pb::FailureAction::Continue.into(), ..update }),
        routes: vec![pb::HttpRoute { host: "example.com".into(), port: 80, ..Default::default() }],
        min_available: Some(pb::MinAvailable { tasks: 0, percent: 50 }),
        autoscale: Some(pb::Autoscale {
            min_replicas: 1,
            max_replicas: 2,
            cpu_percent: 3,
            memory_percent: 4,
            metric: Some(pb::MetricTarget { port: 80, path: "/load".into(), target_millis: 1500 }),
            quiet_ms: 5,
        }),
        endpoint_mode: pb::EndpointMode::Dnsrr.into(),
    }
}

/// Returns a spec that has its parts, but almost no values in them.
fn hollow_spec() -> pb::ServiceSpec {
    let unconfined = || "unconfined".to_owned();
    let container = pb::ContainerSpec {
        mounts: (1..=4).map(|kind| pb::Mount { kind, ..Default::default() }).collect(),
        secrets: vec![pb::FileReference::default()],
        configs: vec![pb::FileReference::default()],
        health: Some(pb::HealthCheck::default()),
        privileges: Some(pb::Privileges { seccomp: unconfined(), apparmor: unconfined(), ..Default::default() }),
        cgroup: Some(pb::CgroupSettings::default()),
        log_driver: Some(pb::LogDriver::default()),
        ..Default::default()
    };
    let task = pb::TaskSpec {
        container: Some(container),
        restart: Some(pb::RestartPolicy::default()),
        placement: Some(pb::Placement { platforms: vec![pb::Platform::default()], ..Default::default() }),
        networks: vec![pb::NetworkAttachment::default()],
        ..Default::default()
    };
    pb::ServiceSpec {
        task: Some(task),
        mode: Some(Mode::Replicated(pb::Replicated { replicas: 0 })),
        job: Some(pb::JobSettings::default()),
        ports: vec![pb::PortConfig::default()],
        update: Some(pb::UpdateConfig::default()),
        autoscale: Some(pb::Autoscale::default()),
        ..Default::default()
    }
}

fn full_service() -> pb::Service {
    let run = pb::JobRun { iteration: 1, ended_at: 2, failures: 3, message: "run".into(), ..Default::default() };
    pb::Service {
        meta: Some(pb::Meta { id: vec![2; 16], version: 57, created_at: 1000, updated_at: 2000 }),
        spec: Some(full_spec()),
        spec_version: 3,
        previous_spec: Some(hollow_spec()),
        ports: full_spec().ports,
        virtual_addresses: vec![pb::NetworkAddress { network_id: vec![3; 16], address: "10.0.0.3/24".into() }],
        update_status: Some(pb::UpdateStatus { replaces: true, completed_at: 4, ..Default::default() }),
        last_scale: Some(pb::ScaleEvent { at: 5, from: 1, to: 2, reason: "load".into() }),
        job_status: Some(pb::JobStatus {
            iteration: 1,
            runs: vec![run],
            next_run_at: 6,
            skipped: 7,
            last_skip_reason: "busy".into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[test]
fn json_of_a_full_and_of_an_empty_service_is_stable() {
    let empty = pb::Service { spec: Some(pb::ServiceSpec::default()), ..Default::default() };
    let shown = Value::from(vec![service(&full_service()), service(&empty)]);
    assert_eq!(format!("{shown:#}\n"), include_str!("services.json"));
}
