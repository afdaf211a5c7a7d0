//! Tests which folders, crates and components of the manager may use each other.

use std::fs;

use super::{code_lines, product_code, report, root, rust_files};

/// The top folders. Each may use only those before it, so they form no circle.
const ROLES: [&str; 9] = ["common", "proto", "api", "runtime", "agent", "manager", "dashboard", "daemon", "cli"];

/// The folder of each crate, with the crates that it may use besides those in `common/`. A name with `/*` stands for
/// a top folder with all its parts.
pub(super) const CRATES: [(&str, &[&str]); 25] = [
    ("common", &[]),
    ("common/image-reference", &[]),
    ("common/wire", &[]),
    ("proto", &[]),
    ("api", &["proto"]),
    ("api/compose", &["proto"]),
    ("runtime/image", &[]),
    ("runtime/network", &[]),
    ("runtime", &["runtime/image", "runtime/network"]),
    ("runtime/engine", &["runtime/image", "runtime/network", "runtime"]),
    ("runtime/builder", &["runtime/*"]),
    ("agent/backup", &[]),
    ("agent/edge", &[]),
    ("agent/history", &["proto", "runtime"]),
    (
        "agent",
        &[
            "proto",
            "api",
            "agent/edge",
            "agent/history",
            "runtime",
            "runtime/image",
            "runtime/network",
            "runtime/engine",
        ],
    ),
    ("manager/state", &["proto", "api"]),
    ("manager/swarm", &["proto", "api", "manager/state"]),
    ("manager/platform", &["proto", "api", "manager/state", "manager/swarm"]),
    ("manager", &["proto", "api", "manager/*"]),
    ("dashboard/problems", &["proto", "api"]),
    ("dashboard", &["proto", "api", "dashboard/problems"]),
    ("daemon/docker", &["proto", "api", "runtime/*"]),
    ("daemon", &["proto", "api/*", "runtime/*", "agent/*", "manager", "dashboard/*", "daemon/docker"]),
    ("cli/client", &["proto", "api/*", "dashboard/*"]),
    ("cli", &["proto", "api/*", "runtime/*", "agent/*", "manager", "dashboard/*", "daemon/*", "cli/client"]),
];

/// The top folders of the client, which also runs on macOS. It has `cli/client` besides.
const CLIENT_ROLES: [&str; 4] = ["common", "proto", "api", "dashboard"];

/// The components of `manager/swarm`. None uses another.
const SWARM: [&str; 10] = [
    "access",
    "allocator",
    "autoscaler",
    "ca",
    "dispatcher",
    "forward",
    "membership",
    "orchestrator",
    "requests",
    "scheduler",
];

/// The components of `manager/platform` that answer users. Each may use those before it, and `requests`.
const LAYERS: [&str; 8] = ["images", "routes", "guard", "history", "backups", "volumes", "stack", "follow"];

fn role(folder: &str) -> &str {
    folder.split('/').next().unwrap()
}

fn manifest(folder: &str) -> String {
    fs::read_to_string(root().join(folder).join("Cargo.toml")).unwrap()
}

/// Returns the name of the package in a folder.
pub(super) fn package(folder: &str) -> String {
    manifest(folder).split('"').nth(1).unwrap().to_owned()
}

/// Returns the folders of the crates that these lines of a manifest name.
fn named_crates(lines: &str) -> Vec<&'static str> {
    let folders = CRATES.into_iter().map(|(folder, _)| folder);
    folders.filter(|folder| lines.contains(&format!("\n{}.workspace", package(folder)))).collect()
}

#[test]
fn every_member_of_the_workspace_has_a_rule() {
    let manifest = manifest(".");
    let members = manifest.split("members = [").nth(1).unwrap().split(']').next().unwrap();
    let mut members: Vec<&str> = members.split('"').skip(1).step_by(2).filter(|it| role(it) != "tests").collect();
    let mut ruled = CRATES.map(|(folder, _)| folder);
    members.sort_unstable();
    ruled.sort_unstable();
    assert_eq!(members, ruled);
}

#[test]
fn top_folders_form_no_circle() {
    let place = |folder| ROLES.iter().position(|it| *it == role(folder)).expect("a top folder is a role");
    let mut problems = Vec::new();
    for (folder, _) in CRATES {
        let later = named_crates(&manifest(folder)).into_iter().filter(|used| place(used) > place(folder));
        problems.extend(later.map(|used| format!("{folder} must not use {used}, whose role comes later")));
    }
    report(&problems);
}

#[test]
fn crates_have_no_forbidden_dependencies() {
    let mut problems = Vec::new();
    for (folder, allowed) in CRATES {
        let is_allowed = |used: &str| allowed.iter().any(|it| *it == used || it.strip_suffix("/*") == Some(role(used)));
        let foreign = named_crates(&manifest(folder)).into_iter().filter(|it| role(it) != "common" && !is_allowed(it));
        problems.extend(foreign.map(|used| format!("{folder} must not use {used}")));
    }
    report(&problems);
}

#[test]
fn client_uses_no_crate_of_a_node() {
    let is_client = |folder: &str| folder == "cli/client" || CLIENT_ROLES.contains(&role(folder));
    let of_binary = manifest(".");
    let on_all_systems = of_binary.split("\n[dependencies]").nth(1).unwrap().split("\n[").next().unwrap();
    let mut used = named_crates(on_all_systems);
    assert!(used.contains(&"cli/client"), "Cargo.toml has another format");
    used.extend(CRATES.iter().filter(|(it, _)| is_client(it)).flat_map(|(it, _)| named_crates(&manifest(it))));
    let foreign = used.into_iter().filter(|folder| !is_client(folder));
    report(&foreign.map(|folder| format!("the client must not use {folder}")).collect::<Vec<_>>());
}

/// Returns the lines of a component that import one of these others.
fn imports(folder: &str, others: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for path in rust_files(&root().join(folder)) {
        for (number, line) in code_lines(&product_code(&path)) {
            let roots = ["crate", "skep_manager_state", "skep_manager_swarm", "skep_manager_platform"];
            let paths = roots.into_iter().flat_map(|root| line.split(&format!("{root}::")).skip(1).collect::<Vec<_>>());
            let used = paths.filter_map(|path| path.split([':', ';']).next()).filter(|it| others.contains(it));
            found.extend(used.map(|used| format!("{}:{number}: {folder} must not use {used}", path.display())));
        }
    }
    found
}

#[test]
fn manager_components_do_not_depend_on_each_other() {
    let mut problems = Vec::new();
    for component in SWARM {
        let others: Vec<&str> = SWARM.into_iter().filter(|it| *it != component).chain(["raft"]).collect();
        problems.extend(imports(&format!("manager/swarm/src/{component}"), &others));
    }
    for (place, layer) in LAYERS.iter().enumerate() {
        let below = SWARM.into_iter().filter(|it| *it != "requests");
        let others: Vec<&str> = below.chain(["raft", "certificates"]).chain(LAYERS[place + 1..].to_vec()).collect();
        problems.extend(imports(&format!("manager/platform/src/{layer}"), &others));
    }
    // An order asks the edges whether they serve its challenge.
    let others = Vec::from_iter(SWARM.into_iter().chain(LAYERS).chain(["raft"]).filter(|it| *it != "routes"));
    problems.extend(imports("manager/platform/src/certificates", &others));
    let loops: Vec<&str> = SWARM.into_iter().filter(|it| *it != "requests").chain(["raft", "certificates"]).collect();
    problems.extend(imports("manager/src/api", &loops));
    report(&problems);
}
