use std::time::Duration;

use clap::Parser;
use skep_proto::model::{RestartCondition, RestartPolicy};
use skep_proto::pb;

use super::*;

#[derive(Debug, Parser)]
struct TestCommand {
    #[command(flatten)]
    flags: ServiceCreateFlags,
}

fn parsed(line: &[&str]) -> Result<ServiceCreateFlags, clap::Error> {
    TestCommand::try_parse_from([&["create"], line].concat()).map(|line| line.flags)
}

fn spec(line: &[&str]) -> anyhow::Result<ServiceSpec> {
    let lookup = |name: &str| (name == "HOME").then(|| "/root".to_owned());
    let file_variables = vec!["A=file".to_owned(), "B=file".to_owned()];
    parsed(line).unwrap().spec(ServiceClientContext {
        lookup: &lookup,
        file_variables,
        fallback_name: "calm_clover_1".into(),
    })
}

#[test]
fn service_without_flags_has_the_default_settings() {
    let spec = spec(&["busybox"]).unwrap();
    assert_eq!(spec.name.as_str(), "calm_clover_1");
    assert_eq!(spec.mode, Mode::Replicated { replicas: 1 });
    assert_eq!(spec.task.restart, RestartPolicy::default());
    assert_eq!(spec.update, UpdateConfig::default());
    assert_eq!(spec.task.container.stop_grace, Duration::from_secs(10));
    // The spec survives a round trip through protobuf.
    assert_eq!(ServiceSpec::try_from(pb::ServiceSpec::from(&spec)), Ok(spec));
}

#[test]
fn arguments_after_the_image_are_passed_to_the_container() {
    let spec = spec(&["--name", "web", "busybox", "sh", "-c", "x", "--name", "other", "-d"]).unwrap();
    assert_eq!(spec.name.as_str(), "web");
    assert_eq!(spec.task.container.image, "busybox");
    assert_eq!(spec.task.container.args, ["sh", "-c", "x", "--name", "other", "-d"]);
}

#[test]
fn flags_with_a_single_value_are_copied_to_the_spec() {
    let line = "--replicas 3 --replicas-max-per-node 2 -w /srv -u 1:2 --hostname h --read-only --stop-signal SIGINT \
                --stop-grace-period 1s --limit-cpu 0.5 --limit-memory 64m --limit-pids 9 --reserve-cpu .25 \
                --reserve-memory 32m --restart-condition on-failure --restart-delay 2s --restart-max-attempts 4 \
                --restart-window 1m --update-parallelism 2 --update-delay 3s --update-monitor 9s --update-order start-first";
    let line: Vec<&str> = line.split_whitespace().chain(["--entrypoint", "sh -c", "x"]).collect();
    let spec = spec(&line).unwrap();
    let task = &spec.task;
    assert_eq!(spec.mode, Mode::Replicated { replicas: 3 });
    assert_eq!(task.placement.max_replicas_per_node, Some(2));
    assert_eq!(task.container.command, ["sh", "-c"]);
    assert_eq!((task.container.dir.as_str(), task.container.user.as_str()), ("/srv", "1:2"));
    assert_eq!((task.container.hostname.as_str(), task.container.read_only), ("h", true));
    assert_eq!((task.container.stop_signal.as_str(), task.container.stop_grace), ("SIGINT", Duration::from_secs(1)));
    assert_eq!((task.limits.nano_cpus, task.limits.memory_bytes, task.limits.pids), (500_000_000, 64 << 20, 9));
    assert_eq!((task.reservations.nano_cpus, task.reservations.memory_bytes), (250_000_000, 32 << 20));
    assert_eq!(task.restart.condition, RestartCondition::OnFailure);
    assert_eq!((task.restart.delay, task.restart.max_attempts), (Duration::from_secs(2), Some(4)));
    assert_eq!(task.restart.window, Some(Duration::from_secs(60)));
    assert_eq!(
        spec.update,
        UpdateConfig {
            parallelism: 2,
            delay: Duration::from_secs(3),
            monitor: Duration::from_secs(9),
            start_first: true,
            ..UpdateConfig::default()
        }
    );
}

#[test]
fn repeatable_flags_are_copied_to_the_spec() {
    let line = "-l a=1 --label b --container-label c=2 -e A=1 --env HOME -e GONE --host db:10.0.0.1 --dns 8.8.8.8 \
                --cap-add net_admin --cap-drop CHOWN --cap-drop NET_ADMIN --constraint node.role!=manager \
                --placement-pref spread=node.labels.zone -p 8080:80 -p target=53,protocol=udp,mode=host x";
    let spec = spec(&line.split_whitespace().collect::<Vec<_>>()).unwrap();
    let container = &spec.task.container;
    assert_eq!(spec.labels.keys().collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(container.labels["c"], "2");
    assert_eq!(container.env, ["A=1", "B=file", "HOME=/root"]);
    assert_eq!(
        (&container.hosts[..], &container.dns[..]),
        (&["10.0.0.1 db".to_owned()][..], &["8.8.8.8".to_owned()][..])
    );
    assert_eq!(
        (&container.cap_add[..], &container.cap_drop[..]),
        (&["CAP_NET_ADMIN".to_owned()][..], &["CAP_CHOWN".to_owned()][..])
    );
    assert!(!spec.task.placement.constraints[0].equal);
    assert_eq!(spec.task.placement.spread, ["node.labels.zone"]);
    assert_eq!(spec.ports.iter().map(|port| (port.published, port.target)).collect::<Vec<_>>(), [(8080, 80), (0, 53)]);
}

#[test]
fn conflicting_or_invalid_flags_cause_a_usage_error() {
    let cases: [&[&str]; 8] = [
        &["--mode", "global", "--replicas", "2", "x"],
        &["--mode", "global", "--replicas-max-per-node", "2", "x"],
        &["--name", "a.b", "x"],
        &["--constraint", "a=b", "x"],
        &["-e", "=1", "x"],
        &["-p", "x", "x"],
        &["-l", "=", "x"],
        &["--entrypoint", "'", "x"],
    ];
    for line in cases {
        let error = spec(line).unwrap_err();
        assert_eq!(crate::error::exit(&error), Exit::Usage, "{line:?}");
    }
}

#[test]
fn unknown_flags_and_values_are_rejected() {
    let cases: [&[&str]; 5] = [
        &[],
        &["--colour", "red", "x"],
        &["--mode", "job", "x"],
        &["--limit-cpu", "half", "x"],
        &["--timeout", "5", "x"],
    ];
    for line in cases {
        assert!(parsed(line).is_err(), "{line:?}");
    }
}

#[test]
fn empty_entrypoint_clears_the_image_entrypoint() {
    assert_eq!(spec(&["--entrypoint", "", "x"]).unwrap().task.container.command, [""]);
}

#[test]
fn rollback_flags_do_not_change_the_update_settings() {
    use skep_proto::model::{FailureAction, FailureRatio};
    let line = "--update-failure-action rollback --update-max-failure-ratio .25 --update-deadline 1m \
                --rollback-parallelism 3 --rollback-delay 1s --rollback-monitor 2s --rollback-order start-first \
                --rollback-failure-action continue --rollback-max-failure-ratio 1 --rollback-deadline 3s x";
    let made = spec(&line.split_whitespace().collect::<Vec<_>>()).unwrap();
    let (seconds, ratio) = (Duration::from_secs, |share| FailureRatio::new(share).unwrap());
    let (failure_action, max_failure_ratio) = (FailureAction::Rollback, ratio(0.25));
    assert_eq!(
        made.update,
        UpdateConfig { failure_action, max_failure_ratio, deadline: seconds(60), ..UpdateConfig::default() }
    );
    let rollback = UpdateConfig {
        parallelism: 3,
        delay: seconds(1),
        monitor: seconds(2),
        start_first: true,
        failure_action: FailureAction::Continue,
        max_failure_ratio: ratio(1.0),
        deadline: seconds(3),
    };
    assert_eq!(made.rollback, rollback);
}

#[test]
fn autoscaled_service_starts_with_its_minimum_number_of_replicas() {
    let made =
        spec(&["--replicas-min=2", "--replicas-max=5", "--scale-cpu=70%", "--scale-metric=80/q?a=b=2.5", "x"]).unwrap();
    let settings = made.autoscale.unwrap();
    assert_eq!(
        (made.mode, settings.max_replicas, settings.cpu_percent),
        (Mode::Replicated { replicas: 2 }, 5, Some(70))
    );
    let metric = settings.metric.unwrap();
    assert_eq!((metric.port, metric.path.as_str(), metric.target_millis), (80, "/q?a=b", 2_500));
    assert!(spec(&["--scale-cpu=70%", "x"]).unwrap_err().to_string().contains("add --replicas-max"));
}

#[test]
fn options_that_would_have_no_effect_are_refused() {
    for (line, words) in [
        ("--mode replicated-job --update-parallelism 2", "no rolling updates"),
        ("--mode global-job --rollback-delay 1s", "no rolling updates"),
        ("--mode global --placement-pref spread=node.labels.zone", "every suitable node"),
        ("--start-without-data after=1m --mount type=bind,src=/etc/ssl,dst=/ssl,ro", "no local volume"),
        ("--start-without-data after=1m --mount type=bind,src=/etc/ssl,dst=/ssl,ro", "no local volume"),
        ("--start-without-data after=1m --mount src=data,dst=/data", ""),
        ("--start-without-data after=1m --mount src=data-{{.Task.Slot}},dst=/data", ""),
        ("--restart-condition none --restart-max-attempts 3", "condition is none"),
        ("--restart-window 1h", "maximum number of attempts"),
        ("--restart-window 1h --restart-max-attempts 3", ""),
        ("--log-driver none --log-opt max-size=1m", "driver is none"),
        ("--network name=back,driver-opt=a=b", "no such options"),
    ] {
        let result = spec(&line.split(' ').chain(["box"]).collect::<Vec<_>>());
        let error = result.err().map(|error| error.to_string()).unwrap_or_default();
        assert!(error.contains(words) && error.is_empty() == words.is_empty(), "{line}: {error}");
    }
}

#[test]
fn service_update_tolerates_an_existing_ineffective_option() {
    let before = spec(&["--restart-max-attempts", "3", "box"]).unwrap();
    let mut after = before.clone();
    after.task.restart.condition = RestartCondition::None;
    assert!(reject_ineffective(&after, Some(&before)).is_ok());
    after.task.restart.max_attempts = Some(4);
    assert!(reject_ineffective(&after, Some(&before)).is_err());
}
