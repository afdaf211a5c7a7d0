//! Tests that the real Traefik works in a stack that was written for Docker.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use crate::docker_swarm::docker;
use crate::support::{Machine, SOON, TestNetwork, can_run, repeat_until, wait_for, wait_for_value};

/// Traefik sends requests for `web.test` to the virtual address, and those for `tasks.test` to the
/// tasks that it has last seen.
const STACK: &str = r#"
services:
  traefik:
    image: traefik
    command:
      - --providers.swarm.endpoint=unix:///var/run/docker.sock
      - --providers.swarm.exposedByDefault=false
      - --providers.swarm.network=edge_proxy
      - --providers.swarm.refreshSeconds=1
      - --entryPoints.web.address=:80
    ports: ["80:80"]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    networks: [proxy]
    deploy:
      placement: {constraints: [node.role == manager]}
  web: &backend
    image: busybox
    command: [sh, -c, "echo $$PAGE >/tmp/index.html; exec httpd -f -h /tmp"]
    environment: {PAGE: first}
    stop_grace_period: 1s
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1"], interval: 1s}
    networks: [proxy]
    deploy:
      replicas: 2
      update_config: {order: start-first, monitor: 100ms}
      labels:
        - traefik.enable=true
        - traefik.swarm.lbswarm=true
        - traefik.http.routers.web.rule=Host(`web.test`)
        - traefik.http.services.web.loadbalancer.server.port=80
  tasks:
    <<: *backend
    deploy:
      update_config: {order: start-first, monitor: 100ms}
      labels:
        - traefik.enable=true
        - traefik.http.routers.tasks.rule=Host(`tasks.test`)
        - traefik.http.services.tasks.loadbalancer.server.port=80
networks:
  proxy: {driver: overlay}
"#;

/// Installs Traefik from conda-forge into `target/traefik`, and imports it as an image.
fn import_traefik(machine: &Machine) {
    let prefix = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/traefik");
    if !prefix.join("bin/traefik").exists() {
        let mut install = Command::new("micromamba");
        let status = install.args(["create", "-qy", "-c", "conda-forge", "traefik=3", "-p"]).arg(&prefix).status();
        assert!(status.is_ok_and(|status| status.success()), "failed to install Traefik with micromamba");
    }
    let tar = machine.scratch("traefik.tar").display().to_string();
    // The program needs no libraries, but the dynamic loader.
    let pack = r#"tar -chf "$0" bin/traefik $(ldd /bin/sh | grep -o '/[^ ]*/ld-[^ ]*')"#;
    assert!(Command::new("sh").args(["-c", pack, &tar]).current_dir(prefix).status().unwrap().success());
    machine.skep(&["import", "-c", r#"ENTRYPOINT ["/bin/traefik"]"#, &tar, "traefik"]).ok();
}

#[test]
#[ignore = "downloads Traefik"]
fn traefik_serves_through_an_update_and_a_restart_of_the_daemon() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    machine.init();
    machine.import_busybox("busybox");
    import_traefik(&machine);
    fs::write(machine.scratch("stack.yml"), STACK).unwrap();
    docker(&machine, "stack deploy --detach=false --resolve-image never -c stack.yml edge").ok();
    let url = format!("http://{}/", machine.address);
    let get = |host: &str| {
        let output =
            network.run(&["timeout", "20", "busybox", "wget", "-qO-", "--header", &format!("Host: {host}"), &url]);
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned()
    };
    let wait_for_page = |page: &str| wait_for_value("the pages", [page; 2], || ["web.test", "tasks.test"].map(get));
    let update = |machine: &Machine, page: &str| {
        for service in ["edge_web", "edge_tasks"] {
            machine.skep_during_election(&["service", "update", "--env-add", &format!("PAGE={page}"), service]).ok();
        }
        wait_for_page(page);
    };
    wait_for_page("first");
    let proxy = |machine: &Machine| machine.container_pids().into_iter().find(|(name, _)| name.contains("traefik"));
    let (before, requests) = (proxy(&machine).unwrap(), AtomicUsize::new(0));

    thread::scope(|scope| {
        let changes = scope.spawn(|| {
            update(&machine, "second");
            machine.stop();
            let wanted = requests.load(Ordering::Relaxed) + 50;
            wait_for("requests without a daemon", SOON, || (requests.load(Ordering::Relaxed) > wanted).then_some(()));
            assert_eq!(get("tasks.test"), "second");
            machine.start();
            update(&machine, "third");
        });
        repeat_until("the end of the changes", SOON * 5, || {
            let page = get("web.test");
            assert!(["first", "second", "third"].contains(&page.as_str()), "{page:?} after {requests:?} requests");
            requests.fetch_add(1, Ordering::Relaxed);
            changes.is_finished().then_some(())
        });
    });

    machine
        .skep(&["service", "update", "--label-add", "traefik.http.routers.new.rule=Host(`new.test`)", "edge_web"])
        .ok();
    wait_for_value("the new route", "third", || get("new.test"));
    assert_eq!(proxy(&machine), Some(before));
}
