//! Checks that the rules of old feature levels stay in one place.

use std::path::PathBuf;

use super::{CRATES, code_lines, product_code, report, root, rust_files};

/// The parts of the store that `apply` consists of.
const FROZEN: [&str; 3] = ["store/apply.rs", "store/rule", "store/migrate"];

fn files(parts: &[&str]) -> Vec<PathBuf> {
    let paths = parts.iter().map(|part| root().join("manager/state/src").join(part));
    let all = paths.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] });
    all.filter(|path| !path.ends_with("migrate/tests.rs")).collect()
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
