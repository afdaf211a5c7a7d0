//! Converts a command line error from clap to one sentence, so that it looks like all other errors
//! of this program.

use std::error::Error;
use std::ffi::OsString;
use std::num::ParseIntError;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::exit::Exit;

/// Allows flag values that begin with `-`, as Docker does. So `--replicas -1` is reported as a
/// wrong number and not as an unknown flag, and `--args "-c x"` works.
pub(crate) fn allow_hyphen_values(command: Command) -> Command {
    let command = command.mut_args(|flag| {
        let takes_a_word = !flag.is_positional() && flag.get_action().takes_values();
        if takes_a_word { flag.allow_hyphen_values(true) } else { flag }
    });
    command.mut_subcommands(allow_hyphen_values)
}

/// Returns the exit code for an error in the command line. For `run` and `exec`, the code is 125,
/// as in Docker. The usual code 2 could be confused with an exit code of the program in the
/// container.
pub(crate) fn exit(tree: &Command, words: &[OsString]) -> Exit {
    let path = path(tree, words);
    if ["run", "exec"].iter().any(|name| path.ends_with(&format!(" {name}"))) { Exit::NOT_STARTED } else { Exit::Usage }
}

/// Returns the message for a usage error. The parameter `words` holds the command line arguments,
/// without the program name.
pub(crate) fn message(error: &clap::Error, tree: &Command, words: &[OsString]) -> String {
    let path = path(tree, words);
    let text = |kind| error.get(kind).map(plain).unwrap_or_default();
    let arg = text(ContextKind::InvalidArg);
    match error.kind() {
        ErrorKind::ValueValidation => format!("failed to set {}: {}", flag(&arg), reason(error)),
        ErrorKind::InvalidValue => {
            let known = text(ContextKind::ValidValue);
            let given = text(ContextKind::InvalidValue);
            let given = if given.is_empty() { String::new() } else { format!(", not {given:?}") };
            let rule =
                if known.is_empty() { "it needs a value".to_owned() } else { format!("the value must be {known}") };
            format!("failed to set {}: {rule}{given}", flag(&arg))
        }
        ErrorKind::UnknownArgument if arg.starts_with('-') => {
            let meant = meant(&text(ContextKind::SuggestedArg));
            format!("failed to run {path}: the flag {arg} does not exist;{meant} see `{path} --help`")
        }
        ErrorKind::UnknownArgument => {
            format!("failed to run {path}: {arg:?} is one argument too many; see `{path} --help`")
        }
        ErrorKind::InvalidSubcommand => {
            let (wrong, meant) = (text(ContextKind::InvalidSubcommand), meant(&text(ContextKind::SuggestedSubcommand)));
            format!("failed to run {path} {wrong}: there is no such command;{meant} see `{path} --help`")
        }
        ErrorKind::MissingRequiredArgument => {
            format!("failed to run {path}: {arg} is missing; see `{path} --help`")
        }
        ErrorKind::ArgumentConflict => conflict(&path, &arg, &text(ContextKind::PriorArg)),
        _ => format!("failed to run {path}: {}; see `{path} --help`", first_line(error)),
    }
}

fn conflict(path: &str, arg: &str, prior: &str) -> String {
    if prior == arg {
        return format!("failed to run {path}: {} is given more than once", flag(arg));
    }
    format!("failed to run {path}: {} cannot be used together with {}", flag(arg), flag(prior))
}

/// Returns the full name of the command, such as `skep service create`.
fn path(tree: &Command, words: &[OsString]) -> String {
    let mut names = vec![tree.get_name()];
    let mut command = tree;
    for word in words {
        if let Some(deeper) = word.to_str().and_then(|word| command.find_subcommand(word)) {
            names.push(deeper.get_name());
            command = deeper;
        }
    }
    names.join(" ")
}

/// Returns the name of a flag. Removes the value placeholder that clap appends, such as `<NAME>`.
/// A positional argument has only its placeholder.
fn flag(arg: &str) -> &str {
    arg.split([' ', '=', '[']).next().filter(|_| arg.starts_with('-')).unwrap_or(arg)
}

fn meant(suggestion: &str) -> String {
    if suggestion.is_empty() { String::new() } else { format!(" did you mean {suggestion}?") }
}

/// Returns why the value of a flag is wrong. If one of Skep's own parsers rejected the value,
/// returns the message of that parser.
fn reason(error: &clap::Error) -> String {
    let given = error.get(ContextKind::InvalidValue).map(plain).unwrap_or_default();
    let Some(source) = error.source() else { return format!("{given:?} cannot be read") };
    if source.is::<ParseIntError>() {
        return format!("{given:?} is not a whole number");
    }
    let text = source.to_string();
    let range = text.split_once(" is not in ").and_then(|(_, range)| range.split_once("..="));
    range.map_or(text.clone(), |(least, most)| format!("{given} is not a number from {least} to {most}"))
}

fn plain(value: &ContextValue) -> String {
    match value {
        ContextValue::Strings(list) => match list.split_last() {
            Some((last, before)) if !before.is_empty() => format!("{} or {last}", before.join(", ")),
            _ => list.concat(),
        },
        other => other.to_string(),
    }
}

fn first_line(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let line = text.lines().next().unwrap_or_default();
    line.strip_prefix("error: ").unwrap_or(line).to_owned()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Arguments;

    fn message_for(line: &[&str]) -> String {
        let words: Vec<OsString> = line.iter().map(OsString::from).collect();
        let mut tree = allow_hyphen_values(Arguments::command());
        let error = tree.clone().try_get_matches_from([&["skep".into()], words.as_slice()].concat()).unwrap_err();
        tree.build();
        message(&error, &tree, &words)
    }

    #[test]
    fn each_kind_of_wrong_usage_has_its_own_message() {
        let cases: [(&[&str], &str); 12] = [
            (
                &["service", "create", "--replicas", "-1", "x"],
                "failed to set --replicas: -1 is not a number from 0 to 4294967295",
            ),
            (
                &["service", "create", "--replicas", "many", "x"],
                "failed to set --replicas: \"many\" is not a whole number",
            ),
            (
                &["service", "create", "--mode", "swarm", "x"],
                "failed to set --mode: the value must be replicated, global, replicated-job or global-job, not \"swarm\"",
            ),
            (
                &["service", "create", "--limit-cpu", "-1", "x"],
                "failed to set --limit-cpu: read the number of cpus \"-1\": give a decimal with at most 9 digits after the \
                 point, such as 0.5",
            ),
            (
                &["service", "create", "--nam", "x"],
                "failed to run skep service create: the flag --nam does not exist; did you mean --name? see `skep service create \
                 --help`",
            ),
            (
                &["service", "create"],
                "failed to run skep service create: <IMAGE>... is missing; see `skep service create --help`",
            ),
            (
                &["service", "foo"],
                "failed to run skep service foo: there is no such command; see `skep service --help`",
            ),
            (
                &["image", "tag", "a", "b", "c"],
                "failed to run skep image tag: \"c\" is one argument too many; see `skep image tag --help`",
            ),
            (
                &["service", "rm", "--timeout", "1s", "--timeout", "2s", "x"],
                "failed to run skep service rm: --timeout is given more than once",
            ),
            (
                &["service", "create", "--detach=maybe", "x"],
                "failed to set --detach: the value must be true or false, not \"maybe\"",
            ),
            (&["service", "ls", "--filter"], "failed to set --filter: it needs a value"),
            (
                &["service", "rm", "--timeout", "-3s", "x"],
                "failed to set --timeout: read the duration \"-3s\": give numbers with the units ms, s, m, h, d or w, such as 1m30s; \
                 it must not be negative, and must be less than 292 years",
            ),
        ];
        for (line, wanted) in cases {
            assert_eq!(message_for(line), wanted, "{line:?}");
        }
    }

    #[test]
    fn run_command_exits_with_code_125_on_a_usage_error() {
        let code = |line: &str| {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let mut tree = Arguments::command();
            tree.build();
            exit(&tree, &words).number()
        };
        assert_eq!((code("run --nope x"), code("container exec"), code("service create")), (125, 125, 2));
    }

    #[test]
    fn flag_accepts_a_value_that_begins_with_a_hyphen() {
        let words = ["skep", "service", "update", "--args", "-c x", "--env-rm", "-A", "web"];
        assert!(allow_hyphen_values(Arguments::command()).try_get_matches_from(words).is_ok());
    }
}
