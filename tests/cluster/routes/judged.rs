//! Releases that pass their health check, but fail their requests.

use std::thread;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use skep_proto::pb;
use skep_proto::pb::automation_client::AutomationClient;

use super::site::{CREATE, deploy, get, skep, swarm_with_app};
use super::visitors::Visitors;
use super::{USERS, assert_has};
use crate::support::{CommandResult, Machine, SOON, can_run, wait_for, wait_for_value};

const ROLLED_BACK: i32 = 3;

const VISIT_PAUSE: Duration = Duration::from_millis(100);

/// Checks that a deploy was rolled back for a reason, and that gRPC and the history say the same.
#[track_caller]
pub(crate) fn assert_rolled_back(manager: &Machine, stack: &str, result: CommandResult, reason: &str) {
    assert_has(&result.refused(ROLLED_BACK), reason);
    assert_has(&skep(manager, &format!("stack history --format json {stack}")).ok(), reason);
    let socket = manager.run_dir().join("skep.sock");
    let connect = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move { tokio::net::UnixStream::connect(socket).await.map(TokioIo::new) }
    });
    let waiting = async {
        let channel = tonic::transport::Endpoint::from_static("http://skep").connect_with_connector(connect).await;
        let request = pb::WaitForStackRequest { name: stack.to_owned(), timeout_ms: 60_000, ..Default::default() };
        AutomationClient::new(channel.unwrap()).wait_for_stack(request).await.unwrap_err()
    };
    let status = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(waiting);
    assert_eq!(status.metadata().get("skep-reason").unwrap(), "rolled-back", "{status:?}");
    assert_has(status.message(), reason);
}

/// Returns a service of a Compose file, with its variables and the fields of its route.
fn service(name: &str, variables: &str, route: &str, order: &str) -> String {
    let route = if route.is_empty() { String::new() } else { format!("x-skep: {{http: {{tls: 'off', {route}}}}},") };
    let deploy = format!("{{update_config: {{order: {order}, monitor: 2s}}, rollback_config: {{monitor: 100ms}}}}");
    format!("  {name}: {{<<: *app, environment: [{variables}], {route} deploy: {deploy}}}\n")
}

fn site(variables: &str, route: &str) -> String {
    format!("services:\n{}", service("web", variables, route, "start-first"))
}

fn behind_proxy(variables: &str, route: &str) -> String {
    site(variables, "") + &service("proxy", "BACKEND=web", route, "start-first")
}

#[test]
fn visitors_get_whole_pages_and_roll_back_failing_code() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 2);
    let manager = &swarm.machines[0];
    let release = |variables: &str| deploy(manager, "shop", &site(variables, "host: shop.test"));
    release("VERSION=1").ok();
    let visitors = Visitors::start(&swarm, "shop.test");
    release("VERSION=2").ok();
    visitors.await_pages();
    visitors.check_scripts();
    // The probes ask for `/`, which works.
    assert_rolled_back(manager, "shop", release("VERSION=3, FAIL=/version"), "GET shop.test/version got 500 (");
    assert_eq!(visitors.count("GET /version", 500), 0, "the old version answers the repeats");
    assert_eq!(get(&swarm, 1, "http://shop.test"), "2 /");
}

#[test]
fn hang_on_another_node_and_crash_are_rolled_back_and_a_good_release_fails_no_request() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 1);
    let manager = &swarm.machines[0];
    let place = format!("deploy: {{placement: {{constraints: [node.hostname=={}]}}, ", swarm.machines[1].hostname);
    let release = |variables| {
        // The monitor time is the default one, so that a hang is seen also on a busy machine.
        let file = site(variables, "host: shop.test").replace("monitor: 2s", "monitor: 5s");
        deploy(manager, "shop", &file.replace("deploy: {", &place))
    };
    // Returns the result of a release, and the answers other than those of the good versions.
    let release_with_visitors = |variables, patience_s: u32| {
        thread::scope(|scope| {
            let release = scope.spawn(|| release(variables));
            let mut failures = Vec::new();
            while !release.is_finished() {
                let answer = get(&swarm, 0, &format!("-m {patience_s} http://shop.test/orders"));
                if !["1 /orders", "2 /orders"].contains(&answer.as_str()) {
                    failures.push(answer);
                }
                thread::sleep(VISIT_PAUSE);
            }
            (release.join().unwrap(), failures)
        })
    };
    release("VERSION=1").ok();
    // One slow answer must not excuse the hang.
    assert_eq!(get(&swarm, 0, "http://shop.test/orders?export"), "1 /orders?export");

    let (result, failures) = release_with_visitors("VERSION=2", 60);
    assert!(result.code == 0 && failures.is_empty(), "{failures:?} {result:?}");
    let (result, failures) = release_with_visitors("VERSION=3, CRASH_IF=/app", 60);
    assert!(result.code == ROLLED_BACK && failures.is_empty(), "{failures:?} {result:?}");
    let (result, _) = release_with_visitors("VERSION=4, HANG=/orders", 3);
    assert_rolled_back(manager, "shop", result, "GET shop.test/orders hung (");
    assert_eq!(get(&swarm, 0, "http://shop.test/orders"), "2 /orders");
}

#[test]
fn broken_release_without_visitors_is_rolled_back() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 1);
    let manager = &swarm.machines[0];
    std::fs::write(manager.scratch("users"), USERS[0]).unwrap();
    let secret = format!("secrets: {{users: {{file: {}}}}}\n", manager.scratch("users").display());
    let stop_first = |variables| format!("services:\n{}", service("web", variables, "host: alone.test", "stop-first"));
    let guarded = |variables| secret.clone() + &site(variables, "host: auth.test, basic_auth: users");
    let cases = [
        ("auth", guarded("VERSION=1"), guarded("FAIL=/"), "GET auth.test/ got 500"),
        ("alone", stop_first("VERSION=1"), stop_first("FAIL=/"), "GET alone.test/ got 500"),
        (
            "proxy",
            behind_proxy("VERSION=1", "host: proxy.test"),
            behind_proxy("FAIL=/", "host: proxy.test"),
            "GET proxy.test/ got 500",
        ),
        ("port", site("VERSION=1", "host: port.test"), site("VERSION=1", "host: port.test, port: 81"), "port 81"),
        ("h2", site("VERSION=1", "host: h2.test"), site("VERSION=2", "host: h2.test, protocol: h2c"), "protocol"),
    ];
    thread::scope(|scope| {
        for (stack, good, bad, reason) in &cases {
            let swarm = &swarm;
            scope.spawn(move || {
                deploy(manager, stack, good).ok();
                let pause = |word| (*stack == "auth").then(|| skep(manager, &format!("route {word} auth.test")).ok());
                pause("pause");
                assert_rolled_back(manager, stack, deploy(manager, stack, bad), reason);
                pause("resume");
                wait_for_value(stack, "1 /", || get(swarm, 0, &format!("-u ann:one http://{stack}.test")));
            });
        }
    });
}

#[test]
fn new_leader_rolls_back_failing_code_whose_old_task_is_gone() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm_with_app(3, 0);
    let leader = swarm.leader();
    let other = (leader + 1) % 3;
    let place = format!("deploy: {{placement: {{constraints: [node.hostname=={}]}}, ", swarm.machines[other].hostname);
    let file = |variables| {
        format!("services:\n{}", service("web", variables, "host: a.test", "stop-first").replace("deploy: {", &place))
    };
    let [first, manager] = swarm.machines.get_disjoint_mut([leader, other]).unwrap();
    let manager = &*manager;
    deploy(manager, "shop", &file("VERSION=1")).ok();
    let old_task = manager.container_pids();
    let result = thread::scope(|scope| {
        let release = scope.spawn(|| deploy(manager, "shop", &file("VERSION=2, FAIL=/")));
        wait_for("the end of the old task", SOON, || (manager.container_pids() != old_task).then_some(()));
        first.kill_daemon();
        first.start();
        release.join().unwrap()
    });
    assert_has(&result.refused(ROLLED_BACK), "GET a.test/ got 500");
    wait_for_value("the old code", "1 /", || get(&swarm, other, "http://a.test"));
}

#[test]
fn no_program_is_reached_past_its_rule_while_a_release_swaps_it() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 0);
    let manager = &swarm.machines[0];
    let file = |variables, rule: &str| site(variables, &format!("host: a.test, {rule}")) + "  auth: *app\n";
    let (everybody, members) = ("allow: [0.0.0.0/0]", "forward_auth: 'auth:80/check'");
    deploy(manager, "shop", &file("VERSION=1", everybody)).ok();
    for (variables, rule, last) in [("VERSION=2", members, "401"), ("VERSION=3", everybody, "3 /")] {
        thread::scope(|scope| {
            let release = scope.spawn(|| deploy(manager, "shop", &file(variables, rule)).ok());
            while !release.is_finished() {
                assert_ne!(get(&swarm, 0, "http://a.test"), "2 /");
            }
        });
        assert_eq!(get(&swarm, 0, "http://a.test"), last);
    }
}

#[test]
fn paused_update_returns_visitors_to_the_earlier_code() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 0);
    let manager = &swarm.machines[0];
    skep(manager, "swarm update --task-history-limit 0").ok();
    skep(manager, &format!("{CREATE} --name web --http a.test --env VERSION=1 --update-monitor 100ms app")).ok();
    let message = skep(manager, "service update --env-add VERSION=2 --env-add FAIL=/ web").refused(1);
    assert_has(&message, "is paused and visitors return to the earlier version");
    wait_for_value("the old code", "1 /", || get(&swarm, 0, "https://a.test"));
    assert_eq!(manager.column(&["service", "history", "web"], "{{.State}}"), ["failed", "completed"]);
}

#[test]
fn visitors_roll_back_a_backend_that_fails_one_page() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 0);
    let manager = &swarm.machines[0];
    let release = |variables: &str| deploy(manager, "shop", &behind_proxy(variables, "host: shop.test"));
    release("VERSION=1").ok();
    let _visitors = Visitors::start(&swarm, "shop.test");
    release("VERSION=2").ok();
    assert_rolled_back(manager, "shop", release("VERSION=3, FAIL=/notes"), "POST shop.test/notes got 500 (");
    assert_eq!(get(&swarm, 0, "-d x http://shop.test/notes"), "2 /notes");
}

#[test]
fn broken_backend_stays_a_problem_that_later_deploys_warn_of_also_under_a_new_leader() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm_with_app(1, 0);
    let file = |variables| behind_proxy(variables, "host: shop.test") + "  other: *app\n";
    deploy(&swarm.machines[0], "shop", &file("VERSION=1")).ok();
    assert_has(&deploy(&swarm.machines[0], "--no-rollback shop", &file("FAIL=/")).refused(1), "got 500");
    swarm.machines[0].kill_daemon();
    swarm.machines[0].start();
    swarm.leader();
    let manager = &swarm.machines[0];
    let later = deploy(manager, "shop", &(file("FAIL=/") + "  another: *app\n"));
    assert_has(&later.err, "shop.test has failed before this release, and still does: GET shop.test/ got 500");
    later.ok();
    wait_for("the problem", SOON, || skep(manager, "problems").out.contains("GET shop.test/ got 500").then_some(()));
    assert_has(&skep(manager, "service update -d --env-add A=1 shop_another").err, "a release has broken a route");
    assert_has(&deploy(manager, "shop", &file("VERSION=2")).ok(), "Judged by shop.test: only GET /, which got 200");
    assert_eq!(manager.column(&["route", "ls"], "{{.State}}"), ["ready"]);
}

#[test]
fn unjudged_release_that_keeps_failing_is_a_problem_until_its_cure() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 0);
    let manager = &swarm.machines[0];
    deploy(manager, "shop", &site("VERSION=1", "host: shop.test")).ok();
    deploy(manager, "--no-judge shop", &site("VERSION=2, FAIL=/", "host: shop.test")).ok();
    let problem = wait_for("the problem", SOON * 3, || {
        assert_eq!(get(&swarm, 0, "http://shop.test"), "500");
        Some(skep(manager, "problems").out).filter(|text| text.contains("keep failing"))
    });
    assert_has(&problem, "requests for shop.test have failed");
    assert_has(&problem, "this began after revision 2, which `skep stack rollback --to 1 shop` undoes");
    assert_eq!(manager.column(&["route", "ls"], "{{.State}}"), ["failing"]);
    // The first attempt does not help, but the route was already broken.
    deploy(manager, "shop", &site("VERSION=3, FAIL=/", "host: shop.test")).ok();
    deploy(manager, "shop", &site("VERSION=4", "host: shop.test")).ok();
    assert_eq!(manager.column(&["route", "ls"], "{{.State}}"), ["ready"]);
}

#[test]
#[ignore = "takes about 10 minutes"]
fn at_most_one_of_hundred_good_releases_is_rolled_back() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 2);
    let release = |number: usize| {
        let shape = if number <= 50 { site } else { behind_proxy };
        let file = shape(&format!("VERSION={number}, FAILS_ONE_IN=200"), "host: shop.test");
        deploy(&swarm.machines[0], "shop", &file.replace("monitor: 2s", "monitor: 5s"))
    };
    release(0).ok();
    let visitors = Visitors::start(&swarm, "shop.test");
    let failed = Vec::from_iter((1..=100).map(release).filter(|result| result.code != 0));
    let [random, crawled] = ["POST /notes", "GET /broken"].map(|request| visitors.count(request, 500));
    println!("{} rollbacks, with {random} failed POSTs and {crawled} requests of the crawler", failed.len());
    assert!(random > 0 && crawled > 0);
    assert!(failed.len() <= 1 && failed.iter().all(|result| result.code == ROLLED_BACK), "{failed:?}");
}
