//! Checks that the routes of a release answer with its certificates, and stay paused or asleep.
//!
//! `trusted/HOST` is the only certificate that the client trusts. For the user's own and for those of
//! an ACME server, such as a wildcard, it is the one that the release has served. For the internal CA
//! it is the root, because the leader replaces the certificate of the site after 60 days.

use super::machine::{on_each, skep, wait_for_rows};
use super::{SINCE_0_3, fixture};
use crate::support::{CommandResult, Machine, can_run, wait_for_value};

/// Waits until each route returns the rows of its service.
pub(super) fn wait_for_routes(machine: &Machine, release: &str) {
    for file in fixture(release, "trusted").read_dir().unwrap().map(Result::unwrap) {
        let (host, trusted) = (file.file_name().display().to_string(), file.path().display().to_string());
        let (node, url) = (format!("::{}:", machine.address), format!("https://{host}/"));
        let curl = ["curl", "-sS", "-m", "10", "--noproxy", "*", "--cacert", &trusted, "--connect-to", &node, &url];
        wait_for_value(&host, "the last rows\n", || {
            let result = CommandResult::of(machine.run(&curl));
            format!("{}{}", result.out, result.err)
        });
    }
}

/// Returns the page of a route without TLS, followed by its status.
fn get(machine: &Machine, host: &str) -> String {
    let (node, url) = (format!("::{}:", machine.address), format!("http://{host}/"));
    let curl = ["curl", "-s", "-m", "60", "--noproxy", "*", "-w", "%{http_code}", "--connect-to", &node, &url];
    CommandResult::of(machine.run(&curl)).out
}

#[test]
fn paused_route_and_sleeping_stack_of_a_release_stay_so_until_they_are_needed() {
    if !can_run() {
        return;
    }
    on_each(SINCE_0_3, |machine, _| {
        wait_for_rows(machine, "paused_web", "/pages", "the rows of the paused stack");
        wait_for_value("the page of the pause", true, || {
            let page = get(machine, "paused.example.com");
            page.contains("Back at noon") && page.ends_with("503")
        });
        skep(machine, "route resume paused.example.com").ok();
        wait_for_value("the resumed route", "the rows of the paused stack\n200", || get(machine, "paused.example.com"));

        assert_eq!(machine.column(&["stack", "services", "sleeping"], "{{.Replicas}}"), ["0/0 (asleep)"]);
        assert_eq!(get(machine, "sleeping.example.com"), "the rows of the sleeping stack\n200");
    });
}
