//! The `completion` command: prints a script for command completion in a shell.
//!
//! The bash script calls `skep` to get the completions for the word at the cursor. This lets bash
//! complete not only commands and flags, but also the names of services, nodes, images, containers,
//! volumes, configs and secrets. [`cursor`] decides which completions are possible. The scripts for
//! zsh and fish complete only commands and flags.

mod cursor;

use std::io;
use std::time::Duration;

use clap::{Args, CommandFactory, ValueEnum};
use clap_complete::Shell;
use skep_proto::pb;
use skep_wire::bodies::ContainerSummary;
use tokio::time::timeout;

use self::cursor::{LookupKind, completions};
use super::args::Arguments;
use super::connect::Daemon;
use super::context::{CommandScope, HostChoice};
use super::docker::ApiRequest;
use super::list::collect;
use super::output::print;
use super::{container, network, object, service, volume};
use crate::exit::Exit;

/// Timeout for fetching object names from the daemon. It is short, because the shell shows nothing
/// while it waits.
const NAMES_TIMEOUT: Duration = Duration::from_secs(1);

/// Bash splits words at these characters, so `web:1.0` arrives as three pieces.
const WORD_BREAKS: [&str; 2] = [":", "="];

/// Flags of `completion`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CompletionFlags {
    /// Shell that will run the script
    #[arg(value_enum)]
    shell: ShellArg,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum ShellArg {
    Bash,
    Zsh,
    Fish,
}

/// Arguments with which the bash script calls this program.
#[derive(Args, Clone, Debug)]
pub(crate) struct CompleteFlags {
    /// The command line after the program's name, up to the cursor
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

/// Prints the completion script for a shell.
///
/// # Errors
/// If the output cannot be written.
pub(crate) fn run(flags: &CompletionFlags) -> anyhow::Result<Exit> {
    let script = script(flags.shell)?;
    print(&String::from_utf8_lossy(&script))?;
    Ok(Exit::Done)
}

fn script(shell: ShellArg) -> io::Result<Vec<u8>> {
    let shell = match shell {
        ShellArg::Bash => return Ok(include_bytes!("completion/skep.bash").to_vec()),
        ShellArg::Zsh => Shell::Zsh,
        ShellArg::Fish => Shell::Fish,
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "skep", &mut script);
    Ok(script)
}

/// Prints the completions for the word at the cursor, one on each line. If the word can be a file
/// name, exits with code 1. This code tells the shell to complete file names.
///
/// # Errors
/// If the output cannot be written. It is not an error if the daemon does not answer.
pub(crate) async fn complete(flags: &CompleteFlags) -> anyhow::Result<Exit> {
    let mut tree = Arguments::command();
    tree.build();
    let (words, shown_from) = joined(&flags.words);
    let completions = completions(&tree, &words);
    let context = words.iter().skip_while(|word| *word != "--context").nth(1).cloned();
    let host = HostChoice { host: completions.host.clone(), context }.activate(CommandScope::Completion);
    let mut found = completions.words;
    if let (Some(kind), Ok(host)) = (completions.names, host) {
        let names = timeout(NAMES_TIMEOUT, names(&host, kind)).await;
        found.extend(names.ok().and_then(Result::ok).unwrap_or_default());
    }
    let last = words.last().map_or("", String::as_str);
    let whole = found.into_iter().map(|word| completions.prefix.clone() + &word).filter(|word| word.starts_with(last));
    print(&whole.filter_map(|word| Some(format!("{}\n", word.get(shown_from..)?))).collect::<String>())?;
    Ok(if completions.is_file { Exit::Failed } else { Exit::Done })
}

/// Rejoins the words that bash has split at `:` and `=`. Also returns the byte offset in the last
/// word at which a completion starts. Bash replaces only the text after the last `:` or `=`.
fn joined(pieces: &[String]) -> (Vec<String>, usize) {
    let (mut words, mut goes_on, mut shown_from) = (Vec::<String>::new(), false, 0);
    for piece in pieces {
        let is_break = WORD_BREAKS.contains(&piece.as_str());
        match words.last_mut().filter(|_| goes_on || is_break) {
            Some(word) => {
                word.push_str(piece);
                shown_from = if is_break { word.len() } else { word.len() - piece.len() };
            }
            None => {
                words.push(piece.clone());
                shown_from = 0;
            }
        }
        goes_on = is_break;
    }
    (words, shown_from)
}

async fn names(host: &str, kind: LookupKind) -> anyhow::Result<Vec<String>> {
    let daemon = Daemon::connect(host).await?;
    let mut names: Vec<String> = match kind {
        LookupKind::Services | LookupKind::ServicesToScale => {
            let end = if kind == LookupKind::ServicesToScale { "=" } else { "" };
            let entries =
                collect(daemon.control().list_services(pb::ListServicesRequest::default()).await?.into_inner());
            let services = entries.await?.into_iter().filter_map(|entry| entry.service);
            services.map(|service| format!("{}{end}", service::name(&service))).collect()
        }
        LookupKind::Nodes => {
            let entries =
                collect(daemon.control().list_nodes(pb::ListNodesRequest::default()).await?.into_inner()).await?;
            let described = entries.into_iter().filter_map(|entry| entry.node?.description);
            described.map(|description| description.hostname).collect()
        }
        LookupKind::Images => {
            let images = collect(daemon.local().list_images(pb::ListImagesRequest {}).await?.into_inner()).await?;
            images.into_iter().flat_map(|image| image.references).collect()
        }
        LookupKind::Containers => {
            let request = ApiRequest::get("/containers/json", "").with("all", "1");
            let containers: Vec<ContainerSummary> = daemon.docker().json(request).await?;
            containers.iter().map(container::name).collect()
        }
        LookupKind::Networks => network::names(daemon.docker()).await?,
        LookupKind::Volumes => volume::list(daemon.docker(), "").await?.into_iter().map(|volume| volume.name).collect(),
        LookupKind::Objects(kind) => {
            object::get_all(&daemon, kind).await?.into_iter().filter_map(|object| Some(object.spec?.name)).collect()
        }
    };
    names.sort();
    names.dedup();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_scripts_for_zsh_and_fish_contain_the_commands() {
        for shell in [ShellArg::Zsh, ShellArg::Fish] {
            let script = String::from_utf8(script(shell).unwrap()).unwrap();
            assert!(script.contains("service") && script.contains("join-token"), "{shell:?}");
        }
    }

    #[test]
    fn completion_rejoins_words_split_by_bash() {
        let joined = |pieces: &[&str]| {
            let pieces: Vec<String> = pieces.iter().map(|piece| (*piece).to_owned()).collect();
            let (words, shown_from) = joined(&pieces);
            (words.join(" "), shown_from)
        };
        assert_eq!(joined(&["service", "ps", "we"]), ("service ps we".into(), 0));
        assert_eq!(joined(&["rmi", "web", ":", "1.0"]), ("rmi web:1.0".into(), 4));
        assert_eq!(joined(&["rmi", "web", ":"]), ("rmi web:".into(), 4));
        assert_eq!(joined(&["inspect", "--type", "=", "s", ""]), ("inspect --type=s ".into(), 0));
    }
}
