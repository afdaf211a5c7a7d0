//! Releases of the example that pass their health check, while visitors use it through a route.

use std::fs;
use std::process::Command;

use super::images;
use super::project::EXAMPLE;
use crate::routes::judged::assert_rolled_back;
use crate::routes::visitors::Visitors;
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, can_run};

const NGINX_ROUTE: &str = r#"x-skep: {http: "${DOMAIN:-notes.localhost}"}"#;

/// The page names its script, which only the same version has.
const SCRIPT: &str = r#"        case "GET", path if path == f"/script-{VERSION}":
            return "200 OK", "script"
        case "GET", "/notes":"#;

/// Deploys a copy of the example. `route` is given to `web`. Without it, nginx has the route.
fn deploy(manager: &Machine, version: u32, is_broken: bool, route: Option<&str>) -> CommandResult {
    let folder = manager.scratch("notes");
    assert!(Command::new("cp").args(["-rT", EXAMPLE]).arg(&folder).status().unwrap().success());
    let edit = |name: &str, old: &str, new: &str| {
        let text = fs::read_to_string(folder.join(name)).unwrap();
        assert!(text.contains(old), "{name} has no {old}");
        fs::write(folder.join(name), text.replace(old, new)).unwrap();
    };
    edit("app/web.py", "VERSION = 1", &format!("VERSION = {version}"));
    edit("app/web.py", r#"        case "GET", "/notes":"#, SCRIPT);
    if is_broken {
        edit("app/web.py", "INSERT INTO notes", "INSERT INTO missing_table");
    }
    let key = |fields: &str| format!("x-skep: {{http: {{host: notes.test, tls: 'off', {fields}}}}}");
    edit("compose.yaml", NGINX_ROUTE, &if route.is_some() { String::new() } else { key("port: 80") });
    edit("compose.yaml", "\n  web:\n    <<", &format!("\n  web:\n    {}\n    <<", route.map(key).unwrap_or_default()));
    let mut command = manager.skep_command(&["stack", "deploy", "--build", "notes"]);
    command.current_dir(&folder).envs([("DB_PASSWORD", "password"), ("SIGNING_KEY", "key")]);
    CommandResult::of(command.output().unwrap())
}

#[test]
#[ignore = "takes about 5 minutes"]
fn requests_judge_the_releases_of_the_example() {
    if !can_run() {
        return;
    }
    images::prepare();
    let swarm = Swarm::new(3, 0);
    images::load(&swarm.machines);
    let manager = &swarm.machines[0];
    let direct = Some("port: 8000");
    deploy(manager, 1, false, direct).ok();
    let visitors = Visitors::start(&swarm, "notes.test");
    deploy(manager, 2, false, direct).ok();
    visitors.await_pages();
    visitors.check_scripts();
    let failed_post = "POST notes.test/notes got 500 (";
    assert_rolled_back(manager, "notes", deploy(manager, 3, true, direct), failed_post);
    assert_rolled_back(manager, "notes", deploy(manager, 2, false, Some("port: 8001")), "port 8001");
    assert_rolled_back(manager, "notes", deploy(manager, 2, false, Some("port: 8000, protocol: h2c")), "protocol");
    assert_eq!(visitors.count("GET /version", 502), 0);
    deploy(manager, 4, false, None).ok();
    visitors.await_pages();
    assert_rolled_back(manager, "notes", deploy(manager, 5, true, None), failed_post);
}
