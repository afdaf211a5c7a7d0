//! The life of the example `deploy/examples/notes` in a repository, on three managers with a real CA.

use std::fs;
use std::process::Command;

use super::git::{Repository, URL};
use super::{assert_has, listed, skep};
use crate::acme::pebble::Pebble;
use crate::problems::{HOOK, Webhook};
use crate::releases::images;
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, SOON, can_run, wait_for};

const SITE: &str = "notes.example.com";
const PREVIEW: &str = "notes-search.preview.example.com";

/// A preview shares the ports of the nodes with all other stacks, and must have none in order to sleep.
const PREVIEW_FILE: &str = "x-skep: {sleep: 10s}\nservices: {nginx: {ports: !reset []}}\n";

fn edit(repository: &Repository, old: &str, new: &str) {
    let text = fs::read_to_string(repository.path("app/web.py")).unwrap();
    assert_has(&text, old);
    repository.write("app/web.py", &text.replace(old, new));
}

#[test]
#[ignore = "takes about 7 minutes on a busy machine; `tests/run --all` runs it"]
fn push_is_a_release_and_a_branch_is_a_site() {
    if !can_run() {
        return;
    }
    images::prepare();
    let mut swarm = Swarm::new(3, 0);
    images::load(&swarm.machines);
    let (pebble, hook) = (Pebble::start(&swarm.network, &swarm.machines), Webhook::start(&swarm, 200));
    let (repository, network) = (Repository::start(&swarm.network), &swarm.network);
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/examples/notes");
    assert!(Command::new("cp").args(["-rT", example]).arg(repository.path("")).status().unwrap().success());
    repository.write("preview.yaml", PREVIEW_FILE);
    repository.push("main");
    let (entrance, root) = (format!("::{}:", swarm.machines[2].address), pebble.path("root.pem"));
    let curl = |arguments: &[&str]| {
        let mut curl = network.command(&["curl", "-sSf", "-m", "60", "--noproxy", "*", "--cacert", &root]);
        CommandResult::of(curl.args(["--connect-to", &entrance]).args(arguments).output().unwrap())
    };
    let version = |host: &str| curl(&[&format!("https://{host}/version")]).out;
    let manager = &swarm.machines[1];
    skep(manager, &format!("swarm update --notify {HOOK}")).ok();
    for (host, domain, line) in [
        (SITE, SITE, format!("notes {URL}#main --allow domain={SITE}")),
        (
            PREVIEW,
            "${COMPOSE_PROJECT_NAME}.preview.example.com",
            format!("notes-* {URL}#feature/* -c compose.yaml,preview.yaml --allow domain=*.preview.example.com"),
        ),
    ] {
        pebble.point(host, &swarm.machines[2].address);
        let variables = manager.scratch("variables");
        fs::write(&variables, format!("DOMAIN={domain}\nDB_PASSWORD=one\nSIGNING_KEY=two\n")).unwrap();
        skep(manager, &format!("stack follow {line} --env-file {} {}", variables.display(), repository.secret())).ok();
    }
    wait_for("the certificate", SOON, || (version(SITE) == "1\n").then_some(()));
    curl(&["-d", "Buy more milk", &format!("https://{SITE}/notes")]).ok();

    // From here on, no command asks for a look, and the leader is another one.
    let leader = swarm.leader();
    swarm.machines[leader].stop();
    swarm.machines[leader].start();
    let manager = &swarm.machines[(leader + 1) % 3];
    let until =
        |stack: &str, state: String| wait_for(&state, SOON * 4, || (listed(manager, stack) == state).then_some(()));
    edit(&repository, "VERSION = 1", "VERSION = 2");
    until("notes", format!("{} deployed", repository.push("main")));
    assert_eq!(version(SITE), "2\n");

    edit(&repository, "import json", "import missing_module");
    let broken = repository.push("main");
    until("notes", format!("{broken} rolled back"));
    assert_eq!(version(SITE), "2\n");
    assert_has(&skep(manager, "problems").out, &format!("Commit {broken} of notes was rolled back"));
    wait_for("the notification", SOON * 2, || hook.changes(&format!("commit/notes/{broken}")).pop());

    edit(&repository, "import missing_module", "import json");
    edit(&repository, "VERSION = 2", "VERSION = 3");
    until("notes-search", format!("{} deployed", repository.push("feature/search")));
    wait_for("the certificate of the preview", SOON, || (version(PREVIEW) == "3\n").then_some(()));
    let notes = format!("https://{PREVIEW}/notes");
    for text in ["One", "Two"] {
        curl(&["-d", text, &notes]).ok();
    }
    wait_for("the preview to sleep", SOON * 2, || {
        let tasks = manager.column(&["stack", "ps", "notes-search"], "{{.CurrentState}}");
        (!tasks.concat().contains("Running")).then_some(())
    });
    assert_has(&curl(&[&notes]).ok(), r#""notes": 2"#);

    repository.delete("feature/search");
    until("notes-search", String::new());
    let volumes: String = swarm.machines.iter().map(|machine| skep(machine, "volume ls -q").ok()).collect();
    assert_eq!((volumes.as_str(), pebble.issued()), ("notes_db-data\n", 2));
    assert_has(&curl(&[&format!("https://{SITE}/notes")]).ok(), r#""notes": 1"#);
}
