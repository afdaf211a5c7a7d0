//! The `problems` command.

use clap::Args;
use serde_json::json;
use skep_common::terminal::escape_line;
use skep_proto::pb::automation_client::AutomationClient;
use skep_proto::pb::{self, ProblemSeverity};

use crate::connect::Daemon;
use crate::exit::Exit;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::list::ListFlags;
use crate::output::{print, print_to_stderr};

/// Flags of `problems`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("filters", |arg| arg.help("Show only severity=error or severity=warning")))]
#[command(after_help = "Exit code: 0 without problems, 5 with problems, 1 if the managers cannot tell")]
pub(crate) struct ProblemsFlags {
    #[command(flatten)]
    list: ListFlags,
}

const COLUMNS: [Column; 2] = [Column { header: "ID", field: "ID" }, Column { header: "PROBLEM", field: "Title" }];

/// Prints the problems of the swarm, worst first.
pub(crate) async fn run(daemon: &Daemon, flags: &ProblemsFlags) -> anyhow::Result<Exit> {
    let mut filters = flags.list.filters(&["severity"])?;
    filters.expect_words("severity", &["error", "warning"])?;
    let mut client = AutomationClient::new(daemon.channel()).max_decoding_message_size(usize::MAX);
    let pb::ProblemList { mut problems, notes } = client.list_problems(pb::ListProblemsRequest {}).await?.into_inner();
    let nothing = if problems.is_empty() { "No problems.\n" } else { "No problems of this severity.\n" };
    let is_filtered = !filters.is_exact("severity", "warning");
    problems.retain(|problem| filters.is_exact("severity", severity(problem)));
    if !flags.list.is_table() {
        flags.list.show_whole(&Listing {
            columns: &COLUMNS,
            rows: problems.iter().map(row).collect(),
            id_field: "ID",
        })?;
    } else if problems.is_empty() {
        print(nothing)?;
    } else {
        print(&Vec::from_iter(problems.iter().map(paragraph)).join("\n"))?;
    }
    if flags.list.is_table() && !is_filtered {
        // A closed standard error must not change the exit code.
        drop(notes.iter().try_for_each(|note| print_to_stderr(&format!("NOTE: {}", escape_line(note)))));
    }
    Ok(if problems.is_empty() { Exit::Done } else { Exit::PROBLEMS })
}

fn severity(problem: &pb::SwarmProblem) -> &'static str {
    if problem.severity() == ProblemSeverity::Warning { "warning" } else { "error" }
}

/// Reasons are whole sentences, which a table would cut off.
fn paragraph(problem: &pb::SwarmProblem) -> String {
    let mut text = format!("{}: {}\n", severity(problem).to_uppercase(), escape_line(&problem.title));
    for (name, line) in [("Reason", &problem.reason), ("Advice", &problem.advice)] {
        if !line.is_empty() {
            text += &format!("  {name}: {}\n", escape_line(line));
        }
    }
    text
}

fn row(problem: &pb::SwarmProblem) -> Row {
    Row::new(json!({
        "ID": problem.id,
        "Severity": severity(problem),
        "Title": problem.title,
        "Reason": problem.reason,
        "Advice": problem.advice,
        "MayPass": problem.may_pass,
    }))
}
