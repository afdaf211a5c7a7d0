//! What a team with public addresses and no setting shows to the internet and to its viewers. The "internet" is the
//! bridge of the test, which has no way out.

mod output;
mod traffic;

use std::fs;

use crate::support::{CommandResult, Machine};

/// The keys with which a service of these tests starts and stops at once.
const QUICK: &str = "stop_grace_period: 10ms, deploy: {update_config: {monitor: 1ms}}";

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep(&line.split(' ').collect::<Vec<_>>())
}

fn shell(machine: &Machine, task: &str, script: &str) -> CommandResult {
    machine.skep(&["exec", task, "sh", "-c", script])
}

/// Writes a Compose file, and runs `skep stack VERB` for the stack `shop` with it.
fn stack(machine: &Machine, verb: &str, text: &str) -> CommandResult {
    let path = machine.scratch("shop/compose.yaml");
    fs::create_dir_all(machine.scratch("shop")).unwrap();
    fs::write(&path, text).unwrap();
    skep(machine, &format!("stack {verb} -c {} shop", path.display()))
}

/// Returns the text of the problem with this start of its id, or an empty text.
fn problem(machine: &Machine, id: &str) -> String {
    let all = skep(machine, "problems --format json").out;
    all.lines().find(|line| line.contains(&format!("\"{id}"))).unwrap_or_default().to_owned()
}
