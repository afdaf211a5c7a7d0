//! Reads the configuration file of the daemon. Its keys are the flags of [`DaemonOptions`], so the
//! definition of a flag also defines its key, its type and its default.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use clap::builder::Resettable;
use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, Id, value_parser};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_yaml::Value;

use crate::options::DaemonOptions;

/// The file that is read without `--config`. It may be missing.
const DEFAULT_FILE: &str = "/etc/skep/daemon.yaml";

/// The name of the flag that names the file.
const CONFIG: &str = "config";

/// The options of the daemon cannot be determined.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("read {}", path.display())]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file has a mistake.
    #[error("read {}{}: {reason}", path.display(), line.map(|line| format!(", line {line}")).unwrap_or_default())]
    Content {
        /// Path of the file.
        path: PathBuf,
        /// The line of the mistake, if it has one.
        line: Option<usize>,
        /// What is wrong, and what to do.
        reason: String,
    },
    /// The flags and the keys do not fit together.
    #[error("use the options of the daemon: {0}")]
    Combination(String),
}

/// The flags of `skep daemon`, before the file has completed them.
#[derive(Debug)]
pub struct DaemonFlags(ArgMatches);

impl Args for DaemonFlags {
    fn augment_args(command: Command) -> Command {
        let help = format!("YAML file that has these flags as keys; flags win (default: {DEFAULT_FILE})");
        let config = Arg::new(CONFIG).long(CONFIG).value_name("FILE").value_parser(value_parser!(PathBuf));
        without_requirements(DaemonOptions::augment_args(command.arg(config.help(help))))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for DaemonFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.clone_from(matches);
        Ok(())
    }
}

impl DaemonFlags {
    /// Returns the options that the flags and the file describe. A flag replaces the key of the same
    /// name, also if that key has a list.
    ///
    /// # Errors
    /// If the file cannot be read, or has a mistake.
    pub fn load(&self) -> Result<DaemonOptions, ConfigError> {
        let given = |flag: &Arg| {
            let id = flag.get_id().as_str();
            let values = self.0.get_raw(id).filter(|_| self.0.value_source(id) == Some(ValueSource::CommandLine))?;
            let word = |value| [format!("--{}=", name(flag)).as_ref(), value].into_iter().collect::<OsString>();
            Some(if is_switch(flag) { vec![format!("--{}", name(flag)).into()] } else { values.map(word).collect() })
        };
        complete(self.0.get_one::<PathBuf>(CONFIG).map(PathBuf::as_path), given)
    }
}

/// Returns the options of a daemon that gets no other flag than `--config`.
///
/// # Errors
/// If the file cannot be read, or has a mistake.
pub fn load(file: Option<&Path>) -> Result<DaemonOptions, ConfigError> {
    complete(file, |_| None)
}

/// Parses one command line, in which each flag has its words from `given`, or else from the file.
fn complete(file: Option<&Path>, given: impl Fn(&Arg) -> Option<Vec<OsString>>) -> Result<DaemonOptions, ConfigError> {
    let path = file.unwrap_or(Path::new(DEFAULT_FILE));
    let text = match skep_common::text::read(path) {
        Err(error) if file.is_none() && error.kind() == io::ErrorKind::NotFound => {
            check_no_misspelt_file(path)?;
            String::new()
        }
        read => read.map_err(|source| ConfigError::Read { path: path.to_owned(), source })?,
    };
    let entries = parse(&text).map_err(|error| content_error(path, &error))?;
    let stored = |flag: &Arg| entries.iter().find(|(key, _)| key == name(flag)).map(|(_, words)| words.clone());
    let command = command();
    let words: Vec<OsString> =
        command.get_arguments().filter_map(|flag| given(flag).or_else(|| stored(flag))).flatten().collect();
    let options = command.try_get_matches_from(words).and_then(|matches| DaemonOptions::from_arg_matches(&matches));
    options.map_err(|error| ConfigError::Combination(reason(&error)))
}

/// Refuses a file that was meant as the missing file `path`. Its settings would be ignored.
fn check_no_misspelt_file(path: &Path) -> Result<(), ConfigError> {
    let Some(found) = ["yml", "json"].map(|it| path.with_extension(it)).into_iter().find(|it| it.exists()) else {
        return Ok(());
    };
    Err(ConfigError::Content { path: found, line: None, reason: format!("rename this file to {}", path.display()) })
}

fn command() -> Command {
    DaemonOptions::augment_args(Command::new("daemon").no_binary_name(true).disable_help_flag(true))
}

/// Lets each flag stand alone, because the flags that it needs may come from the other source.
fn without_requirements(command: Command) -> Command {
    command.mut_args(|flag| flag.requires(Resettable::<Id>::Reset))
}

fn name(flag: &Arg) -> &str {
    flag.get_long().unwrap_or_default()
}

fn is_switch(flag: &Arg) -> bool {
    !flag.get_action().takes_values()
}

/// Explains why clap has refused some words.
fn reason(error: &clap::Error) -> String {
    let context = |kind| error.get(kind).map(ToString::to_string).filter(|text| !text.is_empty());
    match (std::error::Error::source(error), context(ContextKind::ValidValue), error.kind()) {
        (Some(cause), ..) => cause.to_string(),
        (_, Some(values), _) => format!("the value must be one of {values}"),
        (.., ErrorKind::MissingRequiredArgument) => {
            format!("another option also needs {}", context(ContextKind::InvalidArg).unwrap_or_default())
        }
        _ => error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned(),
    }
}

fn content_error(path: &Path, error: &serde_yaml::Error) -> ConfigError {
    let (text, place) = (error.to_string(), error.location());
    let suffix = place.as_ref().map(|place| format!(" at line {} column {}", place.line(), place.column()));
    let reason = suffix.map_or_else(|| text.clone(), |suffix| text.replacen(&suffix, "", 1));
    ConfigError::Content { path: path.to_owned(), line: place.map(|place| place.line()), reason }
}

/// Each key of a file, with the words that it stands for on a command line.
type Entries = Vec<(String, Vec<OsString>)>;

/// Reads the file twice. The first pass finds the shape of each value. So the second pass can ask
/// for the text of each scalar, and `1.10` does not become `1.1`. Errors that the second pass
/// returns get the line at which it stands.
fn parse(text: &str) -> Result<Entries, serde_yaml::Error> {
    let shape: Value = serde_yaml::from_str(text)?;
    if shape.is_null() {
        return Ok(Vec::new());
    }
    let command = without_requirements(command());
    serde_yaml::Deserializer::from_str(text).deserialize_map(Document { command: &command, shape: &shape })
}

struct Document<'a> {
    command: &'a Command,
    shape: &'a Value,
}

impl<'de> Visitor<'de> for Document<'_> {
    type Value = Entries;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("lines of the form KEY: VALUE")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Entries, A::Error> {
        let mut entries = Vec::new();
        while let Some(flag) = map.next_key_seed(Scalar(|key: &str| find_flag(self.command, key)))? {
            let shape = &self.shape[name(flag)];
            let words = map.next_value_seed(Values { command: self.command, flag, shape, is_item: false })?;
            entries.push((name(flag).to_owned(), words));
        }
        Ok(entries)
    }
}

fn find_flag<'a>(command: &'a Command, key: &str) -> Result<&'a Arg, String> {
    let flags = || command.get_arguments().filter(|flag| !flag.is_hide_set());
    flags().find(|flag| name(flag) == key).ok_or_else(|| {
        let similar = flags().map(|flag| (strsim::jaro(key, name(flag)), name(flag))).filter(|found| found.0 > 0.85);
        let advice = similar.max_by(|a, b| a.0.total_cmp(&b.0)).map(|found| format!("did you mean {}?", found.1));
        let advice = advice.unwrap_or_else(|| "the keys are the flags in `skep daemon --help`".to_owned());
        format!("the key {key:?} is unknown; {advice}")
    })
}

/// Reads the text of a scalar, and converts it with a function.
struct Scalar<F>(F);

impl<'de, T, F: FnOnce(&str) -> Result<T, String>> DeserializeSeed<'de> for Scalar<F> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<T, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<T, F: FnOnce(&str) -> Result<T, String>> Visitor<'_> for Scalar<F> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a single value")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        self.0(text).map_err(E::custom)
    }
}

/// Reads the value of one key. A flag that can be repeated also takes a list, or a mapping whose
/// entries stand for `KEY=VALUE`. A mapping in a list stands for `KEY=VALUE,KEY=VALUE`.
#[derive(Clone, Copy)]
struct Values<'a> {
    command: &'a Command,
    flag: &'a Arg,
    shape: &'a Value,
    is_item: bool,
}

impl Values<'_> {
    /// Checks a value, and returns its word for the command line. A switch that is off has none.
    fn word(self, value: &str) -> Result<Option<OsString>, String> {
        let flag = format!("--{}", name(self.flag));
        if is_switch(self.flag) {
            return match value.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" => Ok(Some(flag.into())),
                "false" | "no" | "off" => Ok(None),
                _ => Err(format!("{value:?} is invalid: write true or false")),
            };
        }
        let word = format!("{flag}={value}");
        let checked = self.command.clone().try_get_matches_from([&word]);
        checked.map(|_| Some(word.into())).map_err(|error| format!("{value:?} is invalid: {}", reason(&error)))
    }
}

impl<'de> DeserializeSeed<'de> for Values<'_> {
    type Value = Vec<OsString>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let can_repeat = matches!(self.flag.get_action(), ArgAction::Append);
        match self.shape {
            Value::Null => deserializer.deserialize_ignored_any(de::IgnoredAny).map(|_| Vec::new()),
            Value::Sequence(_) if can_repeat => deserializer.deserialize_seq(self),
            Value::Mapping(_) if can_repeat => deserializer.deserialize_map(self),
            _ => Scalar(|text: &str| self.word(text)).deserialize(deserializer).map(Vec::from_iter),
        }
    }
}

impl<'de> Visitor<'de> for Values<'_> {
    type Value = Vec<OsString>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list or a mapping")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut words = Vec::new();
        for shape in self.shape.as_sequence().into_iter().flatten() {
            words.extend(list.next_element_seed(Self { shape, is_item: true, ..self })?.into_iter().flatten());
        }
        Ok(words)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut values = Vec::new();
        while let Some((key, value)) = map.next_entry::<String, String>()? {
            values.push(format!("{key}={value}"));
        }
        let values = if self.is_item { vec![values.join(",")] } else { values };
        values.iter().filter_map(|value| self.word(value).map_err(de::Error::custom).transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::fs;

    use super::*;

    fn options(text: &str, flags: &[&str]) -> Result<DaemonOptions, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, text).unwrap();
        let path = file.path().to_str().unwrap();
        let words = [&["daemon", "--config", path], flags].concat();
        let matches = DaemonFlags::augment_args(Command::new("daemon")).try_get_matches_from(words).unwrap();
        DaemonFlags(matches).load().map_err(|error| error.to_string().replace(path, "F"))
    }

    #[test]
    fn keys_have_the_meaning_of_their_flags() {
        let text = "\u{feff}metrics-addr: 127.0.0.1:9323\r\nno-fast-path: true\nhostname: 1.10\ntlsverify: false\n\
                    label: {zone: a, rack: 007}\nregistry-mirror: http://a\ninsecure-registry: [b, 'c:5']\nmanager:\n\
                    node-generic-resource:\n  - {gpu: 1, x: y}\n";
        let flags = "--metrics-addr 127.0.0.1:9323 --no-fast-path --hostname 1.10 --label zone=a --label rack=007 \
                     --registry-mirror http://a --insecure-registry b --insecure-registry c:5 \
                     --node-generic-resource gpu=1,x=y";
        let matches = command().try_get_matches_from(flags.split(' ')).unwrap();
        let expected = format!("{:?}", DaemonOptions::from_arg_matches(&matches).unwrap());
        assert_eq!(format!("{:?}", options(text, &[]).unwrap()), expected);
        assert_eq!(format!("{:?}", options("# nothing\n", &Vec::from_iter(flags.split(' '))).unwrap()), expected);
    }

    #[test]
    fn flag_replaces_its_key_even_with_the_default_value() {
        let text = "data-dir: /srv/skep\nrun-dir: /run/other\nlabel: [a=1, b=2]\n";
        let found = options(text, &["--data-dir", "/var/lib/skep", "--label", "c=3"]).unwrap();
        assert_eq!((found.data_dir, found.run_dir), ("/var/lib/skep".into(), "/run/other".into()));
        assert_eq!(found.label, ["c=3"]);
    }

    #[test]
    fn flag_can_need_keys_of_the_file() {
        let (text, flags) = ("tlsverify: yes\ntlscacert: a\ntlscert: b\n", ["--docker-host", "tcp://127.0.0.1:2376"]);
        assert!(options(&format!("{text}tlskey: c"), &flags).is_ok());
        let error = options(text, &flags).unwrap_err();
        assert_eq!(error, "use the options of the daemon: another option also needs --tlskey <FILE>");
    }

    #[test]
    fn mistake_is_reported_with_its_line() {
        let cases = [
            ("registry-mirrors: []", "line 1: the key \"registry-mirrors\" is unknown; did you mean registry-mirror?"),
            (
                "hostname: a\n\nzzz: 1",
                "line 3: the key \"zzz\" is unknown; the keys are the flags in `skep daemon --help`",
            ),
            ("\nconfig: /x", "line 2: the key \"config\" is unknown"),
            ("\nmetrics-addr: 9323", "line 2: metrics-addr: \"9323\" is invalid: invalid socket address syntax"),
            ("\nlog-format: xml", "line 2: log-format: \"xml\" is invalid: the value must be one of text, json"),
            ("\nno-fast-path: 7", "line 2: no-fast-path: \"7\" is invalid: write true or false"),
            ("\nhostname: [a]", "line 2: hostname: invalid type: sequence, expected a single value"),
            ("hostname: a\n  b: c", "line 2: mapping values are not allowed"),
            ("hostname: a\nhostname: b", "duplicate entry with key \"hostname\""),
            ("- hostname", "line 1: invalid type: sequence, expected lines of the form KEY: VALUE"),
        ];
        for (text, expected) in cases {
            let error = options(text, &[]).unwrap_err();
            assert!(error.starts_with("read F") && error.contains(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn example_of_the_manual_is_valid() {
        let manual = include_str!("../../docs/nodes.md");
        let example = manual.split("```yaml\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
        let found = options(example, &[]).unwrap();
        found.check().unwrap();
        assert!(format!("{found:?}").contains("10.200.0.0/16"), "{found:?}");
    }

    #[test]
    fn file_with_a_similar_name_is_not_ignored() {
        let dir = tempfile::tempdir().unwrap();
        check_no_misspelt_file(&dir.path().join("daemon.yaml")).unwrap();
        fs::write(dir.path().join("daemon.yml"), "").unwrap();
        let error = check_no_misspelt_file(&dir.path().join("daemon.yaml")).unwrap_err().to_string();
        assert!(error.contains("daemon.yml: rename this file to"), "{error}");
    }

    #[test]
    fn named_file_must_exist() {
        assert_matches!(load(Some(Path::new("/no/such/file"))), Err(ConfigError::Read { .. }));
    }
}
