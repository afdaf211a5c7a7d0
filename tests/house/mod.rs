//! Tests project rules that no lint can check: which files may do I/O, which crates may use each
//! other, and which words are forbidden. The reason for each rule is written next to the rule.
//! CONTRIBUTING.md explains the rules.

mod dependencies;
mod layout;
mod old_levels;
mod pages;
mod sentences;

use std::fs;
use std::path::{Path, PathBuf};

use layout::CRATES;

/// The crates whose decisions the simulator runs.
const SIMULATED: [&str; 6] = ["proto", "manager", "manager/state", "manager/swarm", "manager/platform", "agent"];

/// In a simulated crate, only files and folders with these names may do I/O.
const DRIVERS: [&str; 7] = ["run", "service", "client", "disk", "net", "sys", "executor"];

/// Strings that are forbidden in I/O-free files, each with the reason.
const IMPURE: [(&str, &str); 7] = [
    ("async fn", "code that waits cannot be replayed in a simulation"),
    ("tracing::", "only drivers log; code without I/O returns its reasons"),
    ("println!", "only the binary prints"),
    ("eprintln!", "only the binary prints"),
    ("Instant::now", "code without I/O receives the time as a parameter"),
    ("SystemTime::now", "code without I/O receives the time as a parameter"),
    ("disallowed_methods", "a file that needs a banned call is a driver: name it so"),
];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns all Rust files in a folder.
fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(rust_files(&path));
        } else if path.extension().is_some_and(|e| e == "rs") {
            found.push(path);
        }
    }
    found
}

fn crate_files(name: &str) -> Vec<PathBuf> {
    rust_files(&root().join(name).join("src"))
}

/// Returns the folders with the code of the binary and of all crates.
fn source_folders() -> impl Iterator<Item = PathBuf> {
    CRATES.into_iter().map(|(name, _)| root().join(name).join("src")).chain([root().join("src")])
}

/// Returns the part of a file before its tests. Returns an empty string if the file contains only
/// tests.
fn product_code(path: &Path) -> String {
    let is_test =
        path.file_name().is_some_and(|n| n == "tests.rs") || path.components().any(|c| c.as_os_str() == "tests");
    if is_test {
        return String::new();
    }
    let text = fs::read_to_string(path).unwrap();
    text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default().to_owned()
}

fn is_driver(path: &Path, crate_root: &Path) -> bool {
    let inside = path.strip_prefix(crate_root).unwrap();
    inside.with_extension("").components().any(|part| DRIVERS.iter().any(|name| part.as_os_str() == *name))
}

/// Returns each line that is not a comment, with its line number. Comments may contain forbidden
/// words.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines().enumerate().map(|(i, line)| (i + 1, line)).filter(|(_, line)| !line.trim_start().starts_with("//"))
}

fn report(problems: &[String]) {
    assert!(problems.is_empty(), "{} problems:\n{}", problems.len(), problems.join("\n"));
}

#[test]
fn only_listed_source_files_may_contain_io_code() {
    let mut problems = Vec::new();
    for name in SIMULATED {
        let crate_root = root().join(name).join("src");
        for path in crate_files(name).iter().filter(|path| !is_driver(path, &crate_root)) {
            let text = product_code(path);
            for (number, line) in code_lines(&text) {
                let broken = IMPURE.iter().filter(|(word, _)| line.contains(word));
                problems.extend(broken.map(|(word, why)| format!("{}:{number}: {word}: {why}", path.display())));
            }
        }
    }
    report(&problems);
}

/// macOS has no such files. A script that runs on a node may use them.
#[test]
fn commands_read_no_file_of_the_linux_kernel() {
    let mut problems = Vec::new();
    for path in ["api", "cli/client", "common/wire"].into_iter().flat_map(crate_files) {
        let text = product_code(&path);
        let named = code_lines(&text).filter(|(_, line)| line.contains("\"/proc/") || line.contains("\"/sys/"));
        problems.extend(named.map(|(number, _)| format!("{}:{number}: only Linux has this file", path.display())));
    }
    report(&problems);
}

#[test]
fn raft_crate_is_used_only_in_the_raft_folder() {
    let mut problems = Vec::new();
    for (name, _) in CRATES {
        for path in crate_files(name).iter().filter(|p| !p.starts_with(root().join("manager/state/src/raft"))) {
            let text = product_code(path);
            let named =
                code_lines(&text).filter(|(_, line)| line.contains("raft::eraftpb") || line.contains("use raft::"));
            problems.extend(named.map(|(number, _)| format!("{}:{number}: uses the raft crate", path.display())));
        }
    }
    report(&problems);
}

#[test]
fn every_file_starts_with_a_comment_about_its_purpose() {
    let mut problems = Vec::new();
    for folder in source_folders() {
        for path in rust_files(&folder) {
            let text = fs::read_to_string(&path).unwrap();
            if !text.starts_with("//!") && path.file_name().is_some_and(|n| n != "tests.rs") {
                problems.push(format!("{}: does not start with a comment about its purpose", path.display()));
            }
        }
    }
    report(&problems);
}

#[test]
fn code_contains_no_todo_comments() {
    let words = ["todo!(", "unimplemented!(", "TODO", "FIXME", "#[ignore]"];
    let mut problems = Vec::new();
    for folder in source_folders() {
        for path in rust_files(&folder) {
            let text = fs::read_to_string(&path).unwrap();
            for (number, line) in text.lines().enumerate() {
                let found = words.iter().filter(|word| line.contains(**word));
                problems.extend(found.map(|word| format!("{}:{}: {word}", path.display(), number + 1)));
            }
        }
    }
    report(&problems);
}
