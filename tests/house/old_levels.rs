//! Checks that `apply` calls no living rule. Such a rule can change without a feature level, so managers
//! of two versions would compute different states.
//!
//! The rules are methods of `State`, so no import shows their use.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::{CRATES, code_lines, product_code, report, root, rust_files};

/// The modules of the manager with living rules.
const LIVING: [&str; 2] = ["data", "policy"];

/// The parts of the store that `apply` consists of.
const FROZEN: [&str; 3] = ["store/apply.rs", "store/rule", "store/migrate"];

fn files(parts: &[&str]) -> Vec<PathBuf> {
    let paths = parts.iter().map(|part| root().join("manager/src").join(part));
    let all = paths.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] });
    all.filter(|path| !path.ends_with("migrate/tests.rs")).collect()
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

/// Only `store/migrate` may know a level before the last release, and only `apply` may ask for its rules.
#[test]
fn old_levels_stay_in_the_migrations() {
    let numbers: Vec<String> = (1..skep_manager::feature::OLDEST.0).map(|level| level.to_string()).collect();
    let frozen = files(&FROZEN);
    let mut problems = Vec::new();
    for path in CRATES.iter().flat_map(|(folder, _)| rust_files(&root().join(folder).join("src"))) {
        let name = path.to_string_lossy();
        if name.contains("/store/migrate/") || name.contains("/tests") {
            continue;
        }
        for (number, line) in code_lines(&product_code(&path)) {
            let words: Vec<&str> =
                line.split(|it: char| !it.is_alphanumeric() && it != '_').filter(|it| !it.is_empty()).collect();
            let names_level = |word: &str| {
                word == "FeatureLevel" || word.to_lowercase().ends_with("feature_level") || word.ends_with("_LEVEL")
            };
            let has_old_level =
                words.windows(2).any(|pair| names_level(pair[0]) && numbers.iter().any(|it| it == pair[1]));
            if has_old_level || (words.contains(&"OldRule") && !frozen.contains(&path)) {
                problems.push(format!("{}:{number}: move this use of an old level to store/migrate", path.display()));
            }
        }
    }
    report(&problems);
}
