//! Writes the reference of the daemon's options.

use clap::{Arg, ArgAction};

use super::{assert_is_current, commands, table};

const HEAD: &str = "# Options of the daemon\n\nEach option is a flag of `skep daemon`, and a key of its \
                    [configuration file](../nodes.md#configure-the-daemon).\n";

fn page() -> String {
    let mut skep = skep_cli::definitions();
    skep.build();
    let daemon = skep.find_subcommand("daemon").unwrap();
    let is_own = |flag: &&Arg| !(flag.is_hide_set() || flag.is_global_set() || flag.get_long() == Some("help"));
    let rows = daemon.get_arguments().filter(is_own).map(|flag| {
        let [name, meaning] = commands::row(flag);
        [name, key(flag), meaning]
    });
    format!("{HEAD}{}", table(["flag", "key in the file", "meaning"], rows))
}

/// Returns the key of a flag, with the form of its value.
fn key(flag: &Arg) -> String {
    let name = flag.get_long().unwrap();
    if name == "config" {
        return "none".to_owned();
    }
    match flag.get_action() {
        ArgAction::Append => format!("`{name}: [VALUE, ...]`"),
        ArgAction::SetTrue => format!("`{name}: true`"),
        _ => format!("`{name}: VALUE`"),
    }
}

#[test]
fn page_of_the_daemon_is_current() {
    assert_is_current("docs/reference/daemon.md", &page());
}
