//! Tests the dependency rules that need no network access and no other tools. `deny.toml` has all
//! rules and explains the exceptions.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use serde_json::Value;

use super::layout::package;
use super::{CRATES, report, root};

/// The only source of dependencies.
const SOURCE: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// The security advisories that `deny.toml` ignores, each as (advisory id, package, prefix of the
/// affected versions).
const IGNORED_ADVISORIES: [(&str, &str, &str); 2] =
    [("RUSTSEC-2024-0437", "protobuf", "2."), ("RUSTSEC-2025-0057", "fxhash", "")];

/// A package in `Cargo.lock`. For our own packages, `source` is empty.
#[derive(Debug, Default)]
struct Package {
    name: String,
    version: String,
    source: String,
}

fn packages() -> Vec<Package> {
    let text = fs::read_to_string(root().join("Cargo.lock")).unwrap();
    let packages = text.split("[[package]]").skip(1).map(|block| {
        let value = |key: &str| {
            let line = block.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(" = "));
            line.unwrap_or_default().trim_matches('"').to_owned()
        };
        Package { name: value("name"), version: value("version"), source: value("source") }
    });
    packages.collect()
}

#[test]
fn all_dependencies_come_from_one_registry() {
    let packages = packages();
    assert!(packages.iter().any(|package| package.source == SOURCE), "Cargo.lock has another format");
    let foreign = packages.iter().filter(|package| !package.source.is_empty() && package.source != SOURCE);
    report(&foreign.map(|Package { name, source, .. }| format!("{name} comes from {source}")).collect::<Vec<_>>());
}

/// `cargo install --git` reads every manifest of the repository. It asks for the name of a package
/// if several have a binary.
#[test]
fn only_the_root_package_has_a_binary() {
    let mut with_binary = Vec::new();
    for manifest in ["Cargo.toml", "tests/fuzz/Cargo.toml"] {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1", "--manifest-path"]);
        let output = cargo.arg(root().join(manifest)).output().unwrap();
        let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
        for package in metadata["packages"].as_array().unwrap() {
            if package["targets"].as_array().unwrap().iter().any(|target| target["kind"][0] == "bin") {
                with_binary.push(package["name"].clone());
            }
        }
    }
    assert_eq!(with_binary, ["skep"]);
}

/// Returns each package that cargo builds for these arguments, with its features.
fn builds(arguments: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--prefix=none", "--format={p} {f}"]).args(arguments).current_dir(root());
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn binary_and_tests_of_each_crate_share_their_builds() {
    let shared = builds(&["--workspace"]);
    let packages = CRATES.map(|(folder, _)| format!("--package={}", package(folder)));
    let mut problems = Vec::new();
    for selection in packages.iter().map(String::as_str).chain(["--edges=no-dev"]) {
        for build in builds(&[selection]).difference(&shared) {
            problems.push(format!("{selection} builds {build} once more; see tests/features"));
        }
    }
    report(&problems);
}

#[test]
fn cargo_deny_config_lists_no_obsolete_advisories() {
    let (packages, rules) = (packages(), fs::read_to_string(root().join("deny.toml")).unwrap());
    let mut ignored: Vec<&str> = rules.split('"').filter(|text| text.starts_with("RUSTSEC-")).collect();
    ignored.sort_unstable();
    let known = IGNORED_ADVISORIES.map(|(advisory, ..)| advisory);
    assert_eq!(ignored, known, "deny.toml and this test must have the same advisories");
    let obsolete = IGNORED_ADVISORIES.into_iter().filter(|(_, name, affected)| {
        !packages.iter().any(|package| package.name == *name && package.version.starts_with(affected))
    });
    let problem =
        |(advisory, name, _)| format!("{advisory} affects no version of {name} here: remove it from deny.toml");
    report(&obsolete.map(problem).collect::<Vec<_>>());
}

#[test]
fn readme_names_the_rust_version_of_the_manifest() {
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    assert!(readme.contains(concat!("Rust ", env!("CARGO_PKG_RUST_VERSION"))));
}
