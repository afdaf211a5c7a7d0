//! Tests the calls for volumes.

use crate::Test;
use crate::support::TestEnv;

pub(crate) const TESTS: &[Test] = &[
    ("volumes_can_be_created_listed_and_removed", volumes_can_be_created_listed_and_removed),
    ("invalid_volumes_are_refused", invalid_volumes_are_refused),
];

fn volumes_can_be_created_listed_and_removed(env: &TestEnv) {
    assert_eq!(env.run(&["volume", "create", "--label", "a=b", "data"]), "data");
    assert_eq!(env.run(&["volume", "create", "data"]), "data", "the second call changes nothing");
    let anonymous = env.run(&["volume", "create"]);
    assert_eq!(env.run(&["volume", "ls", "--quiet", "--filter", "label=a=b"]), "data");
    assert_eq!(env.run(&["volume", "ls", "--quiet"]).lines().count(), 2);
    let path = env.run(&["volume", "inspect", "data", "--format", "{{.Mountpoint}}"]);
    std::fs::write(format!("{path}/file"), [0; 5000]).unwrap();
    assert!(env.run(&["system", "df", "--verbose"]).contains("data"));
    let pruned = env.run(&["volume", "prune", "--force"]);
    assert!(pruned.contains(&anonymous), "{pruned}");
    if env.run(&["volume", "ls", "--quiet"]) == "data" {
        assert_eq!(env.run(&["volume", "rm", "data"]), "data");
    }
    assert_eq!(env.run(&["volume", "ls", "--quiet"]), "");
}

fn invalid_volumes_are_refused(env: &TestEnv) {
    assert!(env.fail(&["volume", "create", "a/b"]).contains("includes invalid characters for a local volume name"));
    assert!(env.fail(&["volume", "create", "--driver", "nope", "data"]).contains("plugin \"nope\" not found"));
    // Old versions of the `docker` command show their own message, which is capitalised
    // differently.
    for command in ["rm", "inspect"] {
        assert!(env.fail(&["volume", command, "data"]).to_lowercase().contains("no such volume"), "{command}");
    }
}
