//! Checks that no decision of the manager or of the dashboard depends on the wording of a sentence.
//!
//! Sentences are stored, and pass between versions. After a new wording, a leader would miss a user's veto.

use super::{code_lines, crate_files, product_code, report};

/// The names of fields and variables that hold a sentence for users.
const SENTENCES: [&str; 4] = ["advice", "error", "message", "reason"];

/// The calls that search a text.
const SEARCHES: [&str; 3] = [".contains(", ".starts_with(", ".ends_with("];

/// Only this file reads sentences: those that the last release has stored without a cause.
const MIGRATION: &str = "store/migrate/causes.rs";

fn reads_sentence(line: &str) -> bool {
    // Two sentences may be compared to find a change, but none with a literal or a constant.
    let is_comparison = |rest: &str| {
        let other = rest.strip_prefix(" == ").or_else(|| rest.strip_prefix(" != ")).unwrap_or_default();
        other.starts_with('"') || (other.len() > 1 && other.chars().take(2).all(|it| it.is_ascii_uppercase()))
    };
    let mut rests =
        SENTENCES.iter().flat_map(|name| line.match_indices(name)).map(|(at, name)| &line[at + name.len()..]);
    rests.any(|rest| is_comparison(rest) || SEARCHES.iter().any(|call| rest.starts_with(call)))
}

#[test]
fn no_sentence_decides() {
    let mut problems = Vec::new();
    let crates = ["manager", "manager/state", "manager/swarm", "manager/platform", "dashboard", "dashboard/problems"];
    for path in crates.into_iter().flat_map(crate_files).filter(|path| !path.ends_with(MIGRATION)) {
        for (number, _) in code_lines(&product_code(&path)).filter(|(_, line)| reads_sentence(line)) {
            problems.push(format!("{}:{number}: give this sentence a typed cause, and read that", path.display()));
        }
    }
    report(&problems);
}

#[test]
fn search_finds_decisions_by_wording() {
    for (line, expected) in [
        ("job.error == CANCELLED", true),
        ("if reason != \"full\" {", true),
        ("status.check_error.contains(FULL)", true),
        ("node.status.message.starts_with(AWAY)", true),
        ("check.error != attempts.check_error", false),
        ("error == ProposeError::NotLeader", false),
        ("job.error.is_empty()", false),
    ] {
        assert_eq!(reads_sentence(line), expected, "{line}");
    }
}
