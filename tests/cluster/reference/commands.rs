//! Writes the reference of the commands.

use std::collections::BTreeMap;

use clap::{Arg, Command};

use super::{prose, table};

const HEAD: &str = "# Commands\n\n`skep COMMAND --help` shows the same texts. [Command line](../command-line.md) explains \
                    exit codes and the output for scripts.\n";

/// A longer table of options, in bytes, appears only once.
const REPEATED_LEN_MAX: usize = 2000;

pub(super) fn page() -> String {
    let mut skep = skep_cli::definitions();
    skep.build();
    format!("{HEAD}{}", section("skep", &skep, &mut BTreeMap::new()))
}

fn link(path: &str) -> String {
    format!("[`{path}`](#{})", path.replace(' ', "-"))
}

fn about(command: &Command) -> String {
    prose(&command.get_about().map(ToString::to_string).unwrap_or_default())
}

/// Describes a command and its subcommands. `seen` has the first command for each table of options.
fn section(path: &str, command: &Command, seen: &mut BTreeMap<String, String>) -> String {
    let below: BTreeMap<String, &Command> = command
        .get_subcommands()
        .filter(|it| !it.is_hide_set())
        .map(|it| (format!("{path} {}", it.get_name()), it))
        .collect();
    let level = if path.matches(' ').count() < 2 { "##" } else { "###" };
    let aliases: Vec<String> = command.get_visible_aliases().map(|alias| format!(" Alias: `{alias}`.")).collect();
    let usage = command.clone().render_usage().to_string();
    let mut text = format!("\n{level} {path}\n\n{}.{}\n\n```\n{usage}\n```\n", about(command), aliases.concat());
    text += &table(["command", "meaning"], below.iter().map(|(path, it)| [link(path), about(it)]));

    let is_own = |flag: &&Arg| path == "skep" || !(flag.is_global_set() || flag.get_long() == Some("help"));
    let flags = command.get_arguments().filter(|flag| !flag.is_hide_set()).filter(is_own);
    let options = table(["argument or option", "meaning"], flags.map(row));
    let first = seen.entry(options.clone()).or_insert_with(|| path.to_owned()).clone();
    let is_repeated = first != path && options.len() > REPEATED_LEN_MAX;
    text += &if is_repeated { format!("\nThe options are those of {}.\n", link(&first)) } else { options };
    for (path, it) in &below {
        text += &section(path, it, seen);
    }
    text
}

/// Returns the spelling and the meaning of a flag.
pub(super) fn row(flag: &Arg) -> [String; 2] {
    let short = flag.get_short().filter(|_| flag.get_long().is_some()).map(|letter| format!("`-{letter}`, "));
    let mut meaning = prose(&flag.get_long_help().or(flag.get_help()).map(ToString::to_string).unwrap_or_default());
    let mut note = |title: &str, values: Vec<String>| {
        if !values.concat().is_empty() {
            meaning += &format!(" ({title}: `{}`)", values.join("`, `"));
        }
    };
    note("also", flag.get_visible_aliases().unwrap_or_default().iter().map(|alias| format!("--{alias}")).collect());
    if flag.get_action().takes_values() {
        let values = flag.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        note("values", values.map(|value| value.get_name().to_owned()).collect());
        let defaults = flag.get_default_values().iter().filter(|_| !flag.is_hide_default_value_set());
        note("default", defaults.map(|value| value.to_string_lossy().into_owned()).collect());
    }
    [format!("{}`{flag}`", short.unwrap_or_default()), meaning]
}
