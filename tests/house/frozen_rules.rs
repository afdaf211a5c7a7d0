//! Checks that `apply` calls no living rule. Such a rule can change without a feature level, so managers
//! of two versions would compute different states.
//!
//! The rules are methods of `State`, so no import shows their use.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::{code_lines, product_code, report, root, rust_files};

/// The modules of the manager with living rules.
const LIVING: [&str; 2] = ["data", "policy"];

/// The parts of the store that `apply` consists of.
const FROZEN: [&str; 3] = ["store/apply.rs", "store/rule", "store/earlier"];

fn files(parts: &[&str]) -> Vec<PathBuf> {
    let paths = parts.iter().map(|part| root().join("manager/src").join(part));
    paths.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] }).collect()
}

/// Returns the name and the code of each method that these files add to `State`.
fn methods_of_state(files: &[PathBuf]) -> Vec<(String, String)> {
    let mut methods = Vec::new();
    for path in files {
        for block in product_code(path).split("\nimpl State {").skip(1) {
            let block = block.split("\n}").next().unwrap();
            let code: String = code_lines(block).map(|(_, line)| line).collect();
            for method in code.split(" fn ").skip(1) {
                methods.push((method.split(['(', '<']).next().unwrap().to_owned(), method.to_owned()));
            }
        }
    }
    methods
}

fn calls(code: &str, method: &str) -> bool {
    code.contains(&format!(".{method}(")) || code.contains(&format!("State::{method}"))
}

/// Returns the methods of the living rules, and those of the store that lead to one.
fn living_methods() -> BTreeSet<String> {
    let mut living: BTreeSet<String> = methods_of_state(&files(&LIVING)).into_iter().map(|(name, _)| name).collect();
    let mut others = methods_of_state(&files(&["store"]));
    while let Some(caller) = others.iter().position(|(_, code)| living.iter().any(|name| calls(code, name))) {
        living.insert(others.swap_remove(caller).0);
    }
    living
}

#[test]
fn apply_calls_no_living_rule() {
    let living = living_methods();
    assert!(living.contains("is_asleep"), "the methods of State have another format");
    let mut problems = Vec::new();
    for path in files(&FROZEN) {
        for (number, line) in code_lines(&product_code(&path)) {
            let methods = living.iter().map(String::as_str).filter(|name| calls(line, name));
            let modules = LIVING.into_iter().filter(|name| line.contains(&format!("crate::{name}::")));
            let used = methods.chain(modules);
            problems.extend(used.map(|name| format!("{}:{number}: apply must not use {name}", path.display())));
        }
    }
    report(&problems);
}
