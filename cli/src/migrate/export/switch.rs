//! Writes the scripts that stop the services of a stack in Docker, and that start them again.
//!
//! A constraint stops a service. Scaling to 0 is impossible for a global service, and would make Docker
//! delete the containers with their anonymous volumes, and forget the nodes of the tasks.

use std::collections::BTreeSet;

use super::placement::data_nodes;
use super::service::published_port;
use super::text::shell_line;
use crate::migrate::model::{DockerService, DockerSwarm, STOP_CONSTRAINT, items, text};

const STOP: &str =
    "# Stops the tasks of this stack in Docker, and frees its published ports. It removes no service and no data.";
const START: &str =
    "# Undoes docker-stop.sh. Tasks with local data get a constraint, so that they return to this data.";

/// Keeps Docker from starting a second copy of the stack `$1`.
const GUARD: &str = r#"if [ -n "$(skep stack services -q "$1" 2>/dev/null)" ]; then
  echo "Skep still runs this stack; first remove it there: skep stack rm $1" >&2; exit 1
fi"#;

/// Waits until no task of the services in `$@` runs.
const WAIT: &str = r#"waited=0
while states=$(docker service ps --format '{{.CurrentState}}' "$@") || exit 1
  echo "$states" | grep -qE '^(Starting|Running)'; do
  [ $((waited += 1)) -le 3000 ] || { echo "Tasks still run after 10 minutes; see: docker service ps $*" >&2; exit 1; }
  sleep 0.2
done"#;

/// Returns the name and the text of both scripts. They leave jobs alone, because an update runs a job.
pub(super) fn scripts(
    swarm: &DockerSwarm,
    stack: &str,
    services: &[&DockerService],
    address: &str,
) -> [(&'static str, String); 2] {
    let is_job =
        |service: &DockerService| ["ReplicatedJob", "GlobalJob"].iter().any(|it| service.spec["Mode"][it].is_object());
    let guard = format!("{}\n{GUARD}", shell_line(&["set", "--", stack]));
    let (mut stop, mut start, mut names) = (Vec::new(), vec![guard], vec!["set", "--"]);
    for service in services.iter().filter(|service| !is_job(service)) {
        let (stopping, starting) = flags(swarm, service);
        for (lines, flags) in [(&mut stop, stopping), (&mut start, starting)] {
            lines.push(format!("update {} -- {}", shell_line(&flags), shell_line(&[service.name()])));
        }
        names.push(service.name());
    }
    if !stop.is_empty() {
        stop.extend([shell_line(&names), WAIT.to_owned()]);
    }
    let script = |comment: &str, lines: Vec<String>| {
        let docker = format!("docker() {{ command docker -H {} \"$@\"; }}", shell_line(&[address]));
        let update = r#"update() { docker service update --detach --no-resolve-image "$@"; }"#;
        format!("#!/bin/sh\n{comment}\nset -e\n{docker}\n{update}\n{}\n", lines.join("\n"))
    };
    [("docker-stop.sh", script(STOP, stop)), ("docker-start.sh", script(START, start))]
}

/// Returns the flags of `docker service update` that stop a service, and those that start it again.
fn flags(swarm: &DockerSwarm, service: &DockerService) -> (Vec<String>, Vec<String>) {
    let spec = service.original_spec();
    // With other update settings, Docker would wait for a new task that never starts.
    let mut stop = vec![
        format!("--constraint-add={STOP_CONSTRAINT}"),
        "--update-parallelism=0".into(),
        "--update-order=stop-first".into(),
    ];
    let mut start = vec![
        format!("--constraint-rm={STOP_CONSTRAINT}"),
        format!("--update-parallelism={}", spec["UpdateConfig"]["Parallelism"].as_u64().unwrap_or(1)),
    ];
    if text(spec, "/UpdateConfig/Order") == "start-first" {
        start.push("--update-order=start-first".to_owned());
    }
    // A port with the mode `host` is free when its task has stopped.
    for port in items(spec, "/EndpointSpec/Ports").iter().filter(|port| port["PublishMode"] != "host") {
        let (target, published, protocol, _) = published_port(service, port);
        stop.push(format!("--publish-rm=target={target},protocol={protocol}"));
        start.push(format!("--publish-add=published={published},target={target},protocol={protocol}"));
    }
    let homes: BTreeSet<&str> = data_nodes(swarm, service).values().map(|node| node.id.as_str()).collect();
    let others = swarm.nodes.iter().filter(|node| !homes.is_empty() && !homes.contains(node.id.as_str()));
    match homes.first() {
        Some(home) if homes.len() == 1 => start.push(format!("--constraint-add=node.id=={home}")),
        _ => start.extend(others.map(|node| format!("--constraint-add=node.id!={}", node.id))),
    }
    (stop, start)
}
