//! Checks that the routes of a release answer with its certificates.
//!
//! `trusted/HOST` is the only certificate that the client trusts. For the user's own and for that of
//! an ACME server, it is the one that the release has served. For the internal CA it is the root,
//! because the leader replaces the certificate of the site after 60 days.

use super::fixture;
use super::machine::on_each_since_0_2;
use crate::support::{CommandResult, Machine, can_run, wait_for_value};

/// Waits until each route returns the rows of its service.
pub(super) fn wait_for_routes(machine: &Machine, release: &str) {
    for host in ["own.example.com", "issued.example.com", "internal.example.com"] {
        let trusted = fixture(release, "trusted").join(host).display().to_string();
        let (node, url) = (format!("::{}:", machine.address), format!("https://{host}/"));
        let curl = ["curl", "-sS", "-m", "10", "--noproxy", "*", "--cacert", &trusted, "--connect-to", &node, &url];
        wait_for_value(host, "the last rows\n", || {
            let result = CommandResult::of(machine.run(&curl));
            format!("{}{}", result.out, result.err)
        });
    }
}

#[test]
fn routes_of_a_release_answer_with_its_certificates() {
    if can_run() {
        on_each_since_0_2(wait_for_routes);
    }
}
