//! Tests that the leader judges a change of routes like any other release.

use std::{fs, thread};

use skep_proto::pb::{self, automation_client::AutomationClient};
use skep_proto::reason::Reason;
use tonic::Status;
use tonic::transport::Endpoint;

use super::assert_has;
use super::site::{CREATE, deploy, get, skep, swarm_with_app};
use crate::support::{Machine, SOON, can_run, wait_for};

fn site(route: &str, environment: &str) -> String {
    format!("services: {{web: {{<<: *app, environment: {{{environment}}}, x-skep: {{http: {route}}}}}}}")
}

/// Returns why the last deploy of the stack `shop` has failed, as a gRPC client learns it.
fn grpc_failure(machine: &Machine) -> Status {
    let endpoint = Endpoint::from_shared(format!("unix://{}/skep.sock", machine.run_dir().display())).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let request = pb::WaitForStackRequest { name: "shop".to_owned(), ..Default::default() };
        AutomationClient::new(endpoint.connect().await.unwrap()).wait_for_stack(request).await.unwrap_err()
    })
}

#[test]
fn wrong_route_is_rolled_back_while_the_old_one_serves() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 1);
    let manager = &swarm.machines[0];
    deploy(manager, "shop", &site("a.test:80", "VERSION: one")).ok();
    let tasks = || swarm.machines.iter().map(|machine| machine.container_pids()).collect::<Vec<_>>();
    let first_tasks = tasks();
    for (route, environment) in [
        ("a.test:8080", "VERSION: one"),
        ("{host: a.test, port: 80, protocol: h2c}", "VERSION: one"),
        ("b.test:80", "VERSION: two, DELAY: 2000, CRASH_IF: /app"),
    ] {
        let result = thread::scope(|scope| {
            let release = scope.spawn(|| deploy(manager, "shop", &site(route, environment)));
            while !release.is_finished() {
                assert_eq!(get(&swarm, 1, "-d x https://a.test"), "one /", "{route}");
            }
            release.join().unwrap()
        });
        let status = grpc_failure(manager);
        assert_eq!(Reason::of(&status), Some(Reason::RolledBack), "{status}");
        assert_has(&result.refused(3), status.message());
    }
    assert_has(&skep(manager, "stack history shop").ok(), "its routes do not work");
    let update = skep(
        manager,
        "service update --update-failure-action rollback --http-rm a.test --http-add a.test:8080 shop_web",
    );
    assert_has(&update.refused(3), "because its routes do not work");
    assert_eq!((get(&swarm, 0, "https://a.test").as_str(), tasks()), ("one /", first_tasks));

    assert_has(&deploy(manager, "shop", &site("b.test:80", "VERSION: one")).ok(), "is at https://b.test");
    assert_eq!([get(&swarm, 1, "https://b.test"), get(&swarm, 1, "http://a.test")], ["one /", "404"]);
}

#[test]
fn endless_response_does_not_keep_the_only_task_from_stopping() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 0);
    let manager = &swarm.machines[0];
    skep(manager, &format!("{CREATE} --name web --http a.test --update-monitor 100ms --stop-grace-period 1h app")).ok();
    thread::scope(|scope| {
        scope.spawn(|| get(&swarm, 0, "-m 90 https://a.test/events"));
        wait_for("the stream", SOON, || skep(manager, "service logs web").ok().find("endless response"));
        skep(manager, "service update --timeout 1m --env-add VERSION=two web").ok();
    });
    assert_eq!(get(&swarm, 0, "https://a.test"), "two /");
}

#[test]
fn deploy_fails_while_an_unchanged_service_is_in_a_crash_loop() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 0);
    let manager = &swarm.machines[0];
    let folder = manager.scratch("flags");
    fs::create_dir(&folder).unwrap();
    let file = format!(
        "services: {{worker: {{<<: *app, volumes: ['{}:/flags:ro'], environment: {{DELAY: 1000, CRASH_IF: /flags/bad}}, \
         deploy: {{update_config: {{monitor: 5s}}, restart_policy: {{delay: 100ms}}}}}}}}",
        folder.display()
    );
    deploy(manager, "shop", &file).ok();
    fs::write(folder.join("bad"), "").unwrap();
    wait_for("the crash", SOON, || skep(manager, "stack ps shop").ok().find("Failed"));
    assert_has(&deploy(manager, "shop", &file).refused(1), "failed again soon after its restart");
    let history = || manager.column(&["stack", "history", "shop"], "{{.State}}");
    assert_eq!(history(), ["failed"]);
    fs::remove_file(folder.join("bad")).unwrap();
    deploy(manager, "shop", &file).ok();
    assert_eq!(history(), ["completed"]);
}
