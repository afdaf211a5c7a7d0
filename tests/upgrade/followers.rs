//! Checks that the followers of a release continue with their stored tokens and variables.

use super::machine::{open, skep, wait_for_rows};
use super::{SINCE_0_3, fixture_text};
use crate::follow::git::Repository;
use crate::support::{TestNetwork, can_run, wait_for_value};

#[test]
fn followers_of_a_release_deploy_the_next_commits() {
    if !can_run() {
        return;
    }
    for release in SINCE_0_3 {
        let network = TestNetwork::new();
        let Some(machine) = open(&network, release) else { return };
        wait_for_rows(&machine, "followed_web", "/pages", "the rows of the followed stack");

        let repository = Repository::start(&network);
        repository.write("compose.yaml", &fixture_text(release, "followed.yml").replace("COLOR=", "SHADE="));
        repository.push("main");
        repository.push("feature/search");
        for (follower, stack) in [("followed", "followed"), ("preview-*", "preview-search")] {
            skep(&machine, &format!("stack follow --timeout 2m {follower}")).ok();
            let inspect = ["service", "inspect", &format!("{stack}_web")];
            wait_for_value("the variable", [r#"["SHADE=green"]"#], || {
                machine.column(&inspect, "{{json .Spec.TaskTemplate.ContainerSpec.Env}}")
            });
        }
        wait_for_rows(&machine, "followed_web", "/pages", "the rows of the followed stack");
    }
}
