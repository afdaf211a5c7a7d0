//! Tests the metrics and the alert rules with the real Prometheus.

use std::fs;
use std::process::{Child, Command, Stdio};

use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, can_run, wait_for, wait_for_value};

const RULES: &str = include_str!("../../deploy/prometheus/alerts.yml");

fn get(machine: &Machine, url: &str) -> String {
    String::from_utf8(machine.run(&["busybox", "wget", "-qO-", url]).stdout).unwrap()
}

fn page(machine: &Machine) -> String {
    get(machine, "http://127.0.0.1:9100/metrics")
}

/// Returns the value of the first series of a metric that has all these label values.
fn value(machine: &Machine, name: &str, labels: &[&str]) -> Option<f64> {
    let is_wanted = |line: &&str| {
        line.split(['{', ' ']).next() == Some(name) && labels.iter().all(|label| line.contains(&format!("\"{label}\"")))
    };
    page(machine).lines().find(is_wanted)?.rsplit(' ').next()?.parse().ok()
}

#[track_caller]
pub(crate) fn expect(machine: &Machine, name: &str, labels: &[&str], wanted: f64) {
    wait_for_value(name, Some(wanted), || value(machine, name, labels));
}

#[track_caller]
pub(crate) fn expect_between(machine: &Machine, name: &str, labels: &[&str], (low, high): (f64, f64)) -> f64 {
    wait_for(name, SOON, || value(machine, name, labels).filter(|found| (low..high).contains(found)))
}

fn create(manager: &Machine, options: &str, script: &str) {
    let line = format!("service create -d --stop-grace-period 0s {options} busybox sh -c");
    manager.skep(&line.split(' ').chain([script]).collect::<Vec<_>>()).ok();
}

#[track_caller]
fn promtool(arguments: &[&str], input: Stdio) {
    let output = Command::new("promtool").args(arguments).stdin(input).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// A Prometheus server with the shipped rules, which fire without their delays.
struct Prometheus(Child);

impl Prometheus {
    fn start(machine: &Machine) -> Self {
        let rules: Vec<&str> = RULES.lines().filter(|line| !line.trim().starts_with("for:")).collect();
        fs::write(machine.scratch("alerts.yml"), rules.join("\n")).unwrap();
        let config = "global: {scrape_interval: 1s, evaluation_interval: 1s}\nrule_files: [alerts.yml]\n\
                      scrape_configs: [{job_name: skep, static_configs: [{targets: ['127.0.0.1:9100']}]}]";
        fs::write(machine.scratch("prometheus.yml"), config).unwrap();
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", machine.pid())).current_dir(machine.scratch(""));
        command.args(["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]);
        Self(command.args(["--web.listen-address=127.0.0.1:9090", "--log.level=error"]).spawn().unwrap())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Returns the sorted summaries of the critical alerts that fire.
fn critical_alerts(machine: &Machine) -> Vec<String> {
    let reply: serde_json::Value =
        serde_json::from_str(&get(machine, "http://127.0.0.1:9090/api/v1/alerts")).unwrap_or_default();
    let alerts = reply["data"]["alerts"].as_array().into_iter().flatten();
    let firing = alerts.filter(|alert| alert["state"] == "firing" && alert["labels"]["severity"] == "critical");
    let mut all: Vec<String> = firing.map(|alert| alert["annotations"]["summary"].as_str().unwrap().into()).collect();
    all.sort();
    all
}

/// Checks the format of the page, and that the rules and the docs use the same names.
fn check_names(manager: &Machine) {
    let page = page(manager);
    fs::write(manager.scratch("page"), &page).unwrap();
    promtool(&["check", "metrics"], fs::File::open(manager.scratch("page")).unwrap().into());
    promtool(&["test", "rules", "deploy/prometheus/alerts_test.yml"], Stdio::null());
    let words = |text: &str| -> Vec<String> {
        let words = text.split(|letter: char| !letter.is_ascii_lowercase() && letter != '_');
        words.filter(|word| word.starts_with("skep_")).map(str::to_owned).collect()
    };
    let reference = fs::read_to_string("docs/reference/metrics.md").unwrap();
    let (served, documented) = (words(&page), words(&reference));
    for name in words(RULES).iter().chain(&documented) {
        // A histogram without series has only its name on the page.
        assert!(served.contains(&name.trim_end_matches("_bucket").to_owned()), "{name} is not served");
    }
    for name in page.lines().filter(|line| line.starts_with("# TYPE")).flat_map(words) {
        assert!(documented.contains(&name), "{name} is not documented");
    }
    for pair in page.lines().filter(|line| !line.starts_with('#')).flat_map(|line| line.split(['{', ','])) {
        let Some((label, _)) = pair.split_once("=\"") else { continue };
        assert!(label == "le" || reference.contains(&format!("`{label}`")), "the label {label} is not documented");
    }
}

/// Lets a job succeed and then fail, so that its history forgets the success. Returns its time.
fn succeed_and_fail(manager: &Machine) -> f64 {
    create(manager, "--name backup --mode replicated-job --job-history 1 --backoff-limit 0", "exit $CODE");
    let at = expect_between(manager, "skep_job_last_success_timestamp_seconds", &["backup"], (1e9, 1e10));
    manager.skep(&["service", "update", "-d", "--env-add", "CODE=1", "backup"]).ok();
    expect(manager, "skep_job_last_run_failed", &["backup"], 1.0);
    at
}

#[test]
fn metrics_follow_the_swarm_and_prometheus_alerts_on_a_missing_replica() {
    if !can_run() {
        return;
    }
    if Command::new("promtool").arg("--version").output().is_err() {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs Prometheus");
        return eprintln!("SKIP: Prometheus is missing; tests/run --rest installs it");
    }
    let mut swarm = Swarm::with(1, 1, Machine::serve_metrics);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("busybox"));
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    let _prometheus = Prometheus::start(manager);
    let busy = "head -c 20000000 /dev/zero >/dev/shm/data; while :; do :; done";
    create(manager, "--name web --replicas 2 --replicas-max-per-node 1 --limit-cpu 0.05", busy);
    create(manager, "--name db --constraint node.role==worker --mount src=db,dst=/db", "touch /db/a; sleep 999");
    create(manager, "--name crash --restart-delay 10ms --restart-max-attempts 2", "exit 1");
    create(manager, "--name once --constraint node.role==manager --restart-condition none", "true");
    let succeeded_at = succeed_and_fail(manager);

    expect(manager, "skep_service_replicas_running", &["web"], 2.0);
    expect(manager, "skep_service_restarts_total", &["crash"], 2.0);
    expect_between(manager, "skep_service_cpu_cores", &["web"], (0.07, 0.13));
    expect_between(manager, "skep_service_memory_bytes", &["web"], (40e6, 60e6));
    expect(manager, "skep_manager_nodes", &["down"], 0.0);
    expect(manager, "skep_manager_tasks", &["running"], 3.0);
    expect(manager, "skep_call_duration_seconds_count", &["Control/CreateService", "ok"], 5.0);
    expect_between(manager, "skep_manager_node_disk_size_bytes", &["m2"], (1e6, 1e16));
    expect_between(worker, "skep_certificate_lifetime_seconds", &["node"], (89.0 * 86_400.0, 91.0 * 86_400.0));
    manager.skep(&["service", "update", "--force", "db"]).ok();
    expect(manager, "skep_service_update_state", &["db", "completed"], 1.0);
    expect(manager, "skep_service_restarts_total", &["db"], 0.0);
    check_names(manager);

    manager.kill_daemon();
    manager.start();
    expect(manager, "skep_job_last_success_timestamp_seconds", &["backup"], succeeded_at);
    expect(manager, "skep_service_restarts_total", &["crash"], 0.0);
    manager.skep_during_election(&["service", "rm", "crash"]).ok();

    worker.lose_power();
    expect(manager, "skep_manager_node_state", &["m2", "down"], 1.0);
    let alerts = [
        "Service db lacks 1 of its replicas",
        "Service db waits for the node that has its data",
        "Service web lacks 1 of its replicas",
    ];
    wait_for_value("the alerts", alerts, || critical_alerts(manager));
}
