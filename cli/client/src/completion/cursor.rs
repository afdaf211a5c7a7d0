//! Finds the completions for the word at the cursor of an unfinished command line. This file does
//! no I/O.

use clap::builder::PossibleValue;
use clap::{Arg, ArgAction, Command};
use skep_proto::model::ObjectKind;

/// The completion candidates for the word at the cursor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Completions {
    /// Commands, flags, or fixed values of a flag.
    pub(super) words: Vec<String>,
    /// If set, the names of all objects of this kind are also candidates. The caller must fetch
    /// these names from the daemon.
    pub(super) names: Option<LookupKind>,
    /// Whether the word at the cursor can be the name of a file.
    pub(super) is_file: bool,
    /// Prefix that the caller must add to each candidate, such as `--type=`.
    pub(super) prefix: String,
    /// Address of the daemon, if the command line contains it.
    pub(super) host: Option<String>,
}

/// Kinds of objects whose names can be fetched from the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LookupKind {
    Services,
    /// Names of services, each followed by an equals sign, for `service scale`.
    ServicesToScale,
    Nodes,
    Images,
    Containers,
    Networks,
    Volumes,
    Objects(ObjectKind),
}

/// Returns the completions for the last element of `words`. `words` is the command line without the
/// program name.
pub(super) fn completions(tree: &Command, words: &[String]) -> Completions {
    let Some((last, before)) = words.split_last() else { return Completions::default() };
    let mut line = ParserState { command: tree, positionals: 0, taking: None, only_positionals: false, host: None };
    before.iter().for_each(|word| line.read(word));
    let completions = line.at_cursor(last);
    Completions { host: line.host, ..completions }
}

/// State of the parser after it has read some words of the command line.
struct ParserState<'a> {
    command: &'a Command,
    positionals: usize,
    /// The flag that needs the next word as its value, if there is one.
    taking: Option<&'a Arg>,
    only_positionals: bool,
    host: Option<String>,
}

impl<'a> ParserState<'a> {
    fn read(&mut self, word: &str) {
        if let Some(flag) = self.taking.take() {
            return self.record_host(flag, word);
        }
        if self.only_positionals || !word.starts_with('-') || word == "-" {
            match self.command.find_subcommand(word).filter(|_| self.positionals == 0) {
                Some(deeper) => self.command = deeper,
                None => self.positionals += 1,
            }
            return;
        }
        match (word, word.split_once('=')) {
            ("--", _) => self.only_positionals = true,
            (_, Some((name, value))) => {
                if let Some(flag) = self.flag(name) {
                    self.record_host(flag, value);
                }
            }
            _ => self.taking = self.flag(word).filter(|flag| takes_next(flag)),
        }
    }

    fn record_host(&mut self, flag: &Arg, value: &str) {
        if ["socket", "host"].contains(&flag.get_id().as_str())
            && flag.get_value_names().is_some_and(|names| names[0] == "unix://PATH")
        {
            self.host = Some(value.to_owned());
        }
    }

    /// Returns the flag that has this name. If the word contains several short flags, such as
    /// `-fn`, returns the last flag. Only the last flag can take the next word as its value.
    fn flag(&self, name: &str) -> Option<&'a Arg> {
        let long = name.strip_prefix("--");
        let short = name.chars().last().filter(|_| long.is_none());
        let mut flags = self.command.get_arguments().filter(|arg| !arg.is_positional());
        flags.find(|arg| {
            let is_long = long.is_some_and(|long| {
                arg.get_long() == Some(long) || arg.get_all_aliases().is_some_and(|aliases| aliases.contains(&long))
            });
            is_long || (short.is_some() && arg.get_short() == short)
        })
    }

    fn at_cursor(&self, last: &str) -> Completions {
        if let Some(flag) = self.taking {
            return values(flag);
        }
        if last.starts_with('-') && !self.only_positionals {
            return match last.split_once('=') {
                Some((name, _)) => {
                    let prefix = format!("{name}=");
                    self.flag(name).map_or_else(Completions::default, |flag| Completions { prefix, ..values(flag) })
                }
                None => self.flags(),
            };
        }
        let mut completions = self.positional().map_or_else(Completions::default, values);
        if self.positionals == 0 {
            let commands = self.command.get_subcommands().filter(|command| !command.is_hide_set());
            completions.words.extend(commands.map(|command| command.get_name().to_owned()));
        }
        completions
    }

    fn flags(&self) -> Completions {
        let shown = self.command.get_arguments().filter(|arg| !arg.is_hide_set());
        let words = shown.filter_map(Arg::get_long).map(|name| format!("--{name}")).collect();
        Completions { words, ..Completions::default() }
    }

    /// Returns the positional argument at the cursor. In `service create`, returns `None` for all
    /// words after the image, because they are the container's command line.
    fn positional(&self) -> Option<&'a Arg> {
        let all: Vec<&Arg> = self.command.get_positionals().collect();
        let is_repeated = |arg: &&Arg| matches!(arg.get_action(), ArgAction::Append) && !arg.is_trailing_var_arg_set();
        all.get(self.positionals).copied().or_else(|| all.last().copied().filter(is_repeated))
    }
}

fn takes_next(flag: &Arg) -> bool {
    flag.get_action().takes_values() && !flag.is_require_equals_set()
}

/// Returns the possible values of an argument: fixed values, or object names to fetch from the
/// daemon. The argument's placeholder in the help text, such as `SERVICE`, determines the kind of
/// object.
fn values(arg: &Arg) -> Completions {
    let words: Vec<String> = arg.get_possible_values().iter().map(PossibleValue::get_name).map(str::to_owned).collect();
    let name = arg.get_value_names().and_then(|names| names.first()).map_or("", |name| name.as_str());
    let names = match name {
        "SERVICE" | "SERVICE|TASK" => Some(LookupKind::Services),
        "SERVICE=REPLICAS" => Some(LookupKind::ServicesToScale),
        "NODE" | "self|NODE" => Some(LookupKind::Nodes),
        "IMAGE" | "SOURCE_IMAGE[:TAG]" | "REPOSITORY[:TAG]" => Some(LookupKind::Images),
        "CONTAINER" => Some(LookupKind::Containers),
        "NETWORK" => Some(LookupKind::Networks),
        "VOLUME" => Some(LookupKind::Volumes),
        "CONFIG" => Some(LookupKind::Objects(ObjectKind::Config)),
        "SECRET" => Some(LookupKind::Objects(ObjectKind::Secret)),
        "STACK" => Some(LookupKind::Objects(ObjectKind::Stack)),
        // The flag `--image` of `service update`.
        _ if arg.get_id() == "image" => Some(LookupKind::Images),
        _ => None,
    };
    Completions { words, names, is_file: ["FILE", "FILE|-", "DIR"].contains(&name), ..Completions::default() }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Arguments;

    fn at(line: &str) -> Completions {
        let mut tree = Arguments::command();
        tree.build();
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        completions(&tree, &words)
    }

    #[test]
    fn shell_completion_suggests_objects_of_the_expected_type() {
        let cases = [
            ("service ps ", Some(LookupKind::Services)),
            ("service ps a b ", Some(LookupKind::Services)),
            ("service logs -f ", Some(LookupKind::Services)),
            ("service logs --tail 5 ", Some(LookupKind::Services)),
            ("service scale ", Some(LookupKind::ServicesToScale)),
            ("service update --env-add A=1 ", Some(LookupKind::Services)),
            ("service update --image ", Some(LookupKind::Images)),
            ("service create --name web ", Some(LookupKind::Images)),
            ("service create busybox ", None),
            ("node update --availability drain ", Some(LookupKind::Nodes)),
            ("node inspect ", Some(LookupKind::Nodes)),
            ("image tag ", Some(LookupKind::Images)),
            ("logs ", Some(LookupKind::Containers)),
            ("exec -it ", Some(LookupKind::Containers)),
            ("exec web ", None),
            ("rm -f a ", Some(LookupKind::Containers)),
            ("run --rm ", Some(LookupKind::Images)),
            ("volume rm a ", Some(LookupKind::Volumes)),
            ("config rm a ", Some(LookupKind::Objects(ObjectKind::Config))),
            ("secret inspect ", Some(LookupKind::Objects(ObjectKind::Secret))),
            ("secret create ", None),
            ("service ls ", None),
            ("-H /x.sock node rm ", Some(LookupKind::Nodes)),
        ];
        for (line, names) in cases {
            assert_eq!(at(line).names, names, "{line}");
        }
    }

    #[test]
    fn shell_completes_subcommands_flags_and_flag_values() {
        let has = |line: &str, word: &str| at(line).words.iter().any(|found| found == word);
        let cases = [
            ("", "service"),
            ("service ", "create"),
            ("swarm join-token ", "worker"),
            ("service create --", "--replicas"),
            ("node update --availability ", "drain"),
            ("inspect --type=", "service"),
            ("service ps -", "--filter"),
        ];
        for (line, word) in cases {
            assert!(has(line, word), "{line}: {:?}", at(line));
        }
        assert!(!has("service ps web ", "create") && !has("", "__complete"));
        assert_eq!(at("inspect --type=").prefix, "--type=");
    }

    #[test]
    fn shell_completion_respects_the_host_option() {
        assert_eq!(at("-H /x.sock service ps ").host.as_deref(), Some("/x.sock"));
        assert_eq!(at("--host=/y.sock service ps ").host.as_deref(), Some("/y.sock"));
        assert_eq!(at("service create --host db:10.0.0.1 ").host, None);
    }

    #[test]
    fn file_arguments_are_completed_with_file_names() {
        assert!(at("image load -i ").is_file && at("config create site.conf ").is_file && !at("service ps ").is_file);
    }
}
