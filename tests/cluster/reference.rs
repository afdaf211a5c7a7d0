//! Checks that the pages in `docs/reference` match the definitions. `docs/reference/update` rewrites
//! the generated ones.

mod commands;
mod daemon;
mod grpc;
mod metrics;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const GENERATED: &str = "<!-- docs/reference/update writes this page. Change the definitions instead. -->\n";

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn assert_is_current(path: &str, page: &str) {
    let text = format!("{GENERATED}{page}");
    if std::env::var_os("SKEP_WRITE_REFERENCE").is_some() {
        fs::write(in_repository(path), &text).unwrap();
    }
    assert!(
        fs::read_to_string(in_repository(path)).unwrap() == text,
        "{path} is out of date; run docs/reference/update"
    );
}

/// Returns a text as one line of Markdown. Only its code spans keep their meaning.
fn prose(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let escape = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    line.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`")
}

/// Returns a table, or nothing if it has no rows.
fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let line = |row: [String; N]| format!("| {} |\n", row.map(|cell| cell.replace('|', "\\|")).join(" | "));
    let body = rows.map(line).collect::<Vec<_>>().concat();
    if body.is_empty() { body } else { format!("\n| {} |\n|{}\n{body}", header.join(" | "), "---|".repeat(N)) }
}

#[test]
fn page_of_the_commands_is_current() {
    assert_is_current("docs/reference/commands.md", &commands::page());
}

#[test]
fn page_of_the_grpc_api_is_current() {
    assert_is_current("docs/reference/grpc.md", &grpc::page());
}

/// The converter has no schema, so this test finds the keys in its source: in calls such as `get("image")`.
#[test]
fn page_of_compose_names_each_key_that_the_converter_reads() {
    let page = fs::read_to_string(in_repository("docs/compose.md")).unwrap();
    let named: BTreeSet<&str> = page.split('`').skip(1).step_by(2).flat_map(|code| code.split(['.', ':'])).collect();
    let files = fs::read_dir(in_repository("api/compose/src/convert")).unwrap().map(|entry| entry.unwrap().path());
    let source: String = files.filter(|path| path.is_file()).map(|path| fs::read_to_string(path).unwrap()).collect();
    let calls = [".get(\"", " text(\"", " texts(\"", " flag(\"", " duration(\"", "\n    (\""];
    let keys: BTreeSet<&str> =
        calls.iter().flat_map(|call| source.split(*call).skip(1)).filter_map(|rest| rest.split('"').next()).collect();
    assert!(keys.len() > 150, "the test has found only {keys:?}");
    let missing: Vec<_> = keys.difference(&named).collect();
    assert!(missing.is_empty(), "add these keys to docs/compose.md: {missing:?}");
}
