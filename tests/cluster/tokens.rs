//! Tests join tokens that are limited, rotated or from another swarm. Each kind of invalid token
//! must be refused with its own error message, and nothing may change.

use crate::support::{Machine, TestNetwork, can_run};

fn token(manager: &Machine, arguments: &[&str]) -> String {
    let command = ["swarm", "join-token", "-q"].iter().chain(arguments).copied().collect::<Vec<_>>();
    manager.skep(&command).ok().trim().to_owned()
}

fn try_join(machine: &Machine, manager: &Machine, token: &str) -> crate::support::CommandResult {
    machine.skep(&["swarm", "join", "--token", token, &format!("{}:2377", manager.address)])
}

#[test]
fn invalid_token_is_refused_with_an_explanation() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, first, second) = (network.machine(), network.machine(), network.machine());
    manager.init();
    let standing = token(&manager, &["worker"]);
    let once = token(&manager, &["--uses", "1", "worker"]);
    assert_ne!(once, standing);
    assert_eq!(token(&manager, &["worker"]), standing, "one more token leaves the standing one");
    try_join(&first, &manager, &once).ok();
    let brief = token(&manager, &["--expires", "1ms", "worker"]);
    let gone = token(&manager, &["--expires", "1h", "worker"]);
    let rotated = token(&manager, &["--rotate", "--uses", "5", "worker"]);
    let cases = [
        (once, "the token was replaced"),
        (gone, "the token was replaced"),
        (standing, "the token was replaced"),
        (brief, "the token was replaced"),
        (token(&manager, &["--expires", "1ms", "worker"]), "the token expired"),
    ];
    for (token, words) in cases {
        let sentence = try_join(&second, &manager, &token).refused(1);
        assert!(sentence.starts_with("skep: failed to join the swarm at ") && sentence.contains(words), "{sentence}");
        assert_eq!(second.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim(), "inactive");
    }
    assert_eq!(manager.column(&["node", "ls"], "{{.Hostname}}"), ["m1", "m2"]);
    try_join(&second, &manager, &rotated).ok();
    let page = manager.skep(&["swarm", "join-token", "worker"]).ok();
    assert!(page.contains(&rotated) && page.contains("for 4 more of 5 joins"), "{page}");
}

#[test]
fn token_stays_valid_after_a_join_with_a_wrong_address() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, joiner) = (network.machine(), network.machine());
    manager.init();
    let once = token(&manager, &["--uses", "1", "manager"]);
    let remote = format!("{}:2377", manager.address);
    let elsewhere = ["swarm", "join", "--advertise-addr", "10.99.0.250", "--token", &once, &remote];
    let sentence = joiner.skep(&elsewhere).refused(1);
    assert!(sentence.contains("nobody answers at 10.99.0.250:2377"), "{sentence}");
    assert_eq!(joiner.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim(), "inactive");
    assert_eq!(manager.column(&["node", "ls"], "{{.Hostname}}"), ["m1"]);
    try_join(&joiner, &manager, &once).ok();
    assert_eq!(manager.column(&["node", "ls"], "{{.Hostname}}"), ["m1", "m2"]);
}
