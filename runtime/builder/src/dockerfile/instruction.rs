//! Parses the arguments of one instruction.

use skep_wire::build::expand::{json_array, shell_words};

use super::lines::LogicalLine;
use super::words::first_word;
use super::{Checked, Heredoc, LineRange, StatementFlags, mount_fields, quoted};

/// The instructions, each with the form of its arguments.
const USAGES: [(&str, &str); 18] = [
    ("ADD", "SOURCE... DESTINATION"),
    ("ARG", "NAME[=DEFAULT]..."),
    ("CMD", "COMMAND"),
    ("COPY", "SOURCE... DESTINATION"),
    ("ENTRYPOINT", "COMMAND"),
    ("ENV", "NAME=VALUE..., with quotes around a value that has spaces"),
    ("EXPOSE", "PORT[/PROTOCOL]..."),
    ("FROM", "IMAGE [AS NAME]"),
    ("HEALTHCHECK", "CMD COMMAND, or HEALTHCHECK NONE"),
    ("LABEL", "NAME=VALUE..., with quotes around a value that has spaces"),
    ("MAINTAINER", "NAME"),
    ("ONBUILD", "INSTRUCTION"),
    ("RUN", "COMMAND"),
    ("SHELL", "[\"PROGRAM\", \"ARGUMENT\"]"),
    ("STOPSIGNAL", "SIGNAL"),
    ("USER", "USER[:GROUP]"),
    ("VOLUME", "PATH..."),
    ("WORKDIR", "PATH"),
];

/// An instruction before the expansion of variables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Statement {
    pub(crate) lines: LineRange,
    /// The instruction on one line, with its keyword in upper case.
    pub(crate) text: String,
    pub(crate) flags: StatementFlags,
    pub(crate) heredocs: Vec<Heredoc>,
    pub(crate) kind: StatementKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StatementKind {
    Arg(Vec<(String, Option<String>)>),
    Cmd(CommandForm),
    Copy {
        is_add: bool,
        sources: Vec<String>,
        destination: String,
    },
    Entrypoint(CommandForm),
    Env(Vec<(String, String)>),
    Expose(Vec<String>),
    From {
        image: String,
        name: Option<String>,
    },
    /// The test, as an image stores it.
    Healthcheck(Vec<String>),
    Label(Vec<(String, String)>),
    Maintainer(String),
    Onbuild(String),
    Run(CommandForm),
    Shell(Vec<String>),
    StopSignal(String),
    User(String),
    Volume(Vec<String>),
    Workdir(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CommandForm {
    Shell(String),
    Exec(Vec<String>),
}

impl Statement {
    pub(super) fn parse(line: LogicalLine, escape: char) -> Checked<Self> {
        let (word, rest) = first_word(&line.text);
        let known = USAGES.iter().find(|(keyword, _)| keyword.eq_ignore_ascii_case(word));
        let (keyword, usage) = known.ok_or_else(|| unknown_instruction(word, escape))?;
        let text = format!("{keyword} {rest}");
        let (flags, rest) = StatementFlags::parse(keyword, rest, escape)?;
        let kind = arguments(keyword, rest, &line, escape)?;
        let kind = kind.ok_or_else(|| format!("{keyword} has wrong arguments; write {keyword} {usage}"))?;
        Ok(Self { lines: line.lines, text, flags, heredocs: line.heredocs, kind })
    }

    /// Returns the names that an `ARG` declares.
    pub(crate) fn arguments(&self) -> impl Iterator<Item = &str> {
        let declared = if let StatementKind::Arg(declared) = &self.kind { &declared[..] } else { &[] };
        declared.iter().map(|(name, _)| name.as_str())
    }

    /// Returns the names of the stages, images and contexts that the instruction reads.
    pub(crate) fn source_names(&self) -> impl Iterator<Item = &str> {
        let fields = self.flags.all("mount").flat_map(mount_fields);
        let mounted = fields.filter(|(key, value)| key == "from" && !value.is_empty()).map(|(_, value)| value);
        mounted.chain(self.flags.get("from"))
    }
}

fn unknown_instruction(word: &str, escape: char) -> String {
    let upper: String = word.to_ascii_uppercase().chars().take(20).collect();
    let advice = match USAGES.iter().find(|(keyword, _)| strsim::osa_distance(keyword, &upper) == 1) {
        Some((keyword, _)) => format!("did you mean {keyword}?"),
        None if word.contains(char::is_whitespace) => "replace its special spaces with normal ones".to_owned(),
        None => format!("to continue the previous line, end it with {escape}"),
    };
    format!("unknown instruction: {}; {advice}", quoted(word).trim_matches('"'))
}

/// Returns `None` if the arguments do not have the form in [`USAGES`].
fn arguments(keyword: &str, text: &str, line: &LogicalLine, escape: char) -> Checked<Option<StatementKind>> {
    Ok(match keyword {
        "CMD" => Some(StatementKind::Cmd(command(text)?)),
        "ENTRYPOINT" => Some(StatementKind::Entrypoint(command(text)?)),
        "RUN" => Some(StatementKind::Run(command(text)?)),
        _ if text.is_empty() => None,
        "ADD" | "COPY" => {
            let mut sources = list(text)?;
            let destination = sources.pop().filter(|it| !sources.is_empty() && !it.starts_with("<<"));
            destination.map(|destination| StatementKind::Copy { is_add: keyword == "ADD", sources, destination })
        }
        "ARG" => assignments(text, escape).map(StatementKind::Arg),
        "ENV" => pairs(text, escape).map(StatementKind::Env),
        "LABEL" => pairs(text, escape).map(StatementKind::Label),
        "EXPOSE" => Some(StatementKind::Expose(shell_words(text, None).map(str::to_owned).collect())),
        "FROM" => from(text)?,
        "HEALTHCHECK" => health_test(text)?.map(StatementKind::Healthcheck),
        "MAINTAINER" => Some(StatementKind::Maintainer(text.to_owned())),
        "ONBUILD" => {
            trigger(LogicalLine { text: text.to_owned(), ..line.clone() }, escape)?;
            Some(StatementKind::Onbuild(Heredoc::join(text, &line.heredocs)))
        }
        "SHELL" => json_array(text)?.filter(|it| !it.is_empty()).map(StatementKind::Shell),
        "STOPSIGNAL" => Some(StatementKind::StopSignal(text.to_owned())),
        "USER" => Some(StatementKind::User(text.to_owned())),
        "VOLUME" => Some(list(text)?).filter(|it| !it.is_empty()).map(StatementKind::Volume),
        "WORKDIR" => Some(StatementKind::Workdir(text.to_owned())),
        _ => unreachable!("{keyword} has a usage but no parser"),
    })
}

/// Parses the instruction after `ONBUILD`.
pub(super) fn trigger(line: LogicalLine, escape: char) -> Checked<Statement> {
    match first_word(&line.text).0.to_ascii_uppercase().as_str() {
        keyword @ ("ONBUILD" | "FROM" | "MAINTAINER") => Err(format!("{keyword} is not allowed after ONBUILD")),
        _ => Statement::parse(line, escape),
    }
}

fn command(text: &str) -> Checked<CommandForm> {
    Ok(json_array(text)?.map_or_else(|| CommandForm::Shell(text.to_owned()), CommandForm::Exec))
}

fn list(text: &str) -> Checked<Vec<String>> {
    Ok(json_array(text)?.unwrap_or_else(|| shell_words(text, None).map(str::to_owned).collect()))
}

fn assignments(text: &str, escape: char) -> Option<Vec<(String, Option<String>)>> {
    let split = |word: &str| match word.split_once('=') {
        Some(("", _)) => None,
        Some((name, value)) => Some((name.to_owned(), Some(value.to_owned()))),
        None => Some((word.to_owned(), None)),
    };
    shell_words(text, Some(escape)).map(split).collect()
}

/// Parses `A=1 B=2`, or the older form `A 1`.
fn pairs(text: &str, escape: char) -> Option<Vec<(String, String)>> {
    if shell_words(text, Some(escape)).next()?.contains('=') {
        return assignments(text, escape)?.into_iter().map(|(name, value)| Some((name, value?))).collect();
    }
    let (name, value) = first_word(text);
    (!value.is_empty()).then(|| vec![(name.to_owned(), value.to_owned())])
}

fn from(text: &str) -> Checked<Option<StatementKind>> {
    let (image, name) = match shell_words(text, None).take(4).collect::<Vec<_>>()[..] {
        [image] => (image, None),
        [image, word, name] if word.eq_ignore_ascii_case("as") => {
            let is_allowed = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
            if !name.starts_with(|it: char| it.is_ascii_alphabetic()) || !name.chars().all(is_allowed) {
                let name = quoted(name);
                return Err(format!("the stage name {name} must be a letter followed by letters, digits, -, _ or ."));
            }
            (image, Some(name.to_ascii_lowercase()))
        }
        _ => return Ok(None),
    };
    Ok(Some(StatementKind::From { image: image.to_owned(), name }))
}

fn health_test(text: &str) -> Checked<Option<Vec<String>>> {
    let (kind, rest) = first_word(text);
    let kind = kind.to_ascii_uppercase();
    Ok(match (kind.as_str(), command(rest)?) {
        ("NONE", _) if rest.is_empty() => Some(vec![kind]),
        ("CMD", CommandForm::Shell(line)) if !line.is_empty() => Some(vec!["CMD-SHELL".to_owned(), line]),
        ("CMD", CommandForm::Exec(args)) if !args.is_empty() => Some([vec![kind], args].concat()),
        _ => None,
    })
}
