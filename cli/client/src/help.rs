//! Lists the commands in `skep --help` under headings, as `docker --help` does. The names, aliases
//! and descriptions come from the definitions of the commands. This file does no I/O.

use clap::Command;

/// The headings, each with its commands in the order of the page. `tests/upgrade/list-commands`
/// finds a heading by its last word.
const GROUPS: [(&str, &str); 4] = [
    (
        "Swarm Commands",
        "swarm service stack node network route config secret token audit problems timeline port-forward dashboard backup backup-target restore migrate",
    ),
    (
        "Container Commands",
        "container run ps logs exec attach commit cp create diff export kill pause port rename restart rm start \
         stats stop top unpause update wait",
    ),
    (
        "Image Commands",
        "build builder image images pull push search login logout history import load rmi save tag registry",
    ),
    ("Machine Commands", "up down daemon halt context system volume info inspect events version completion help"),
];

/// Replaces the list of commands in the help page of `skep` with the groups.
pub(crate) fn with_groups(skep: Command) -> Command {
    let (header, literal) = (skep.get_styles().get_header(), skep.get_styles().get_literal());
    let width = skep.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let mut page = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        page.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        for command in names.split(' ').filter_map(|name| skep.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().cloned().unwrap_or_default());
            let aliases: String = command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]")).collect();
            page.push_str(&format!("  {literal}{name:width$}{literal:#}  {about}{aliases}\n"));
        }
    }
    page.push_str(&format!("\n{header}Options:{header:#}\n{{options}}"));
    skep.help_template(page)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Arguments;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let skep = Arguments::command();
        let mut visible: Vec<&str> =
            skep.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_page_begins_with_the_swarm_and_ends_with_the_options() {
        let page = with_groups(Arguments::command()).render_help().to_string();
        let first = "<COMMAND>\n\nSwarm Commands:\n  swarm          Manage the swarm\n  service        Manage services\n  stack ";
        for part in [first, "  rm             Remove one or more containers [alias: remove]\n", "\n\nOptions:\n  -H "] {
            assert!(page.contains(part), "{part:?} is not in {page}");
        }
    }
}
