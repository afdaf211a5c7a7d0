//! Applies the instructions of one stage.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use skep_common::terminal::escape_line;
use skep_image::oci::Platform;
use skep_image::{Digest, HistoryEntry};

use super::checks::check_statement;
use super::globals::GlobalScope;
use super::graph::StageNode;
use super::{BaseConfigs, BuildStage, BuildStep, FileSource, ImageDraft, StepAction, copy, run, settings};
use crate::dockerfile::{Checked, CommandForm, Expander, LineRange, Statement, StatementKind, Variables, quoted};
use crate::pattern::clean_path;
use crate::remote::hide_logins;

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The variables of a stage. Derived stages inherit all of them.
#[derive(Clone, Default)]
pub(super) struct StageVariables {
    /// The values that instructions see. Of `ENV` and `ARG` with one name, the later counts.
    pub(super) visible: Variables,
    /// The values that the image keeps.
    env: Variables,
    /// The names of the declared arguments, with empty values.
    pub(super) declared: Variables,
}

/// The state of a stage between two instructions.
pub(super) struct StagePlanner<'a> {
    pub(super) scope: &'a GlobalScope<'a>,
    node: &'a StageNode,
    pub(super) image: ImageDraft,
    pub(super) variables: StageVariables,
    base: FileSource,
    base_name: String,
    platform: Platform,
    steps: Vec<BuildStep>,
    has_own_cmd: bool,
    /// Whether this stage or a parent stage has had a `WORKDIR`.
    has_workdir: bool,
    /// The approximate size of the state that a derived stage copies.
    bytes: usize,
}

impl<'a> StagePlanner<'a> {
    pub(super) fn new(
        scope: &'a GlobalScope<'a>,
        node: &'a StageNode,
        earlier: &[Self],
        configs: &BaseConfigs,
    ) -> Checked<Self> {
        let mut stage = Self {
            scope,
            node,
            image: ImageDraft::scratch(),
            variables: StageVariables::default(),
            base: node.base.clone(),
            base_name: "scratch".to_owned(),
            platform: node.platform.as_ref().unwrap_or(&scope.target_platform).clone(),
            steps: Vec::new(),
            has_own_cmd: false,
            has_workdir: false,
            bytes: 0,
        };
        match &node.base {
            FileSource::Stage(position) => {
                let parent = &earlier[*position];
                stage.grow(parent.bytes)?;
                stage.has_workdir = parent.has_workdir;
                (stage.image, stage.variables) = (parent.image.clone(), parent.variables.clone());
                stage.base_name = scope.stage_name(parent.node.index);
            }
            FileSource::External(folder) if configs[folder].is_null() => {
                stage.base = FileSource::Scratch;
                let text = format!("COPY --from={} / /", folder.name);
                stage.add_step(
                    &text,
                    scope.file.stages[node.index].lines,
                    copy::everything(node.base.clone()),
                    BTreeMap::new(),
                );
                stage.image.record(text, true);
            }
            FileSource::External(image) => {
                stage.grow(configs[image].to_string().len())?;
                (stage.image, stage.base_name) = (ImageDraft::inherit(&configs[image])?, image.name.clone());
                for entry in std::mem::take(&mut stage.image.config.env) {
                    let (name, value) = entry.split_once('=').unwrap_or((&entry, ""));
                    stage.set_env(name, value);
                }
            }
            FileSource::Scratch | FileSource::Context => {}
        }
        if stage.image.platform.architecture.is_empty() {
            stage.image.platform = stage.platform;
        }
        stage.platform = stage.image.platform.clone();
        stage.image.config.on_build.clear();
        if stage.variables.env.get("PATH").is_none() {
            stage.set_env("PATH", DEFAULT_PATH);
        }
        Ok(stage)
    }

    pub(super) fn apply(&mut self, statement: &Statement) -> Checked<()> {
        let (action, history) = match &statement.kind {
            StatementKind::Run(command) => run::plan(self, statement, command).map(|(it, text)| (Some(it), text))?,
            StatementKind::Copy { is_add, sources, destination } => {
                copy::plan(self, statement, *is_add, sources, destination).map(|(it, text)| (Some(it), text))?
            }
            StatementKind::Workdir(path) => {
                let written = self.expander().word(path)?;
                let path = self.absolute(&written);
                if !std::mem::replace(&mut self.has_workdir, true) && !written.starts_with('/') {
                    let text = "the first WORKDIR depends on that of the base image; begin it with /";
                    self.scope.checks.warn(statement.lines, "WorkdirRelativePath", text);
                }
                // As in Docker, the image keeps the spelling of an absolute path.
                self.image.config.working_dir = if written.starts_with('/') { written } else { path.clone() };
                let history = format!("WORKDIR {}", self.image.config.working_dir);
                ((path != "/").then(|| StepAction::MakeDir { path, owner: self.user() }), history)
            }
            StatementKind::Onbuild(trigger) => {
                self.image.config.on_build.push(trigger.clone());
                return Ok(());
            }
            _ => (None, self.configure(statement)?),
        };
        check_statement(self, statement, action.as_ref());
        self.grow(history.len() + size_of::<HistoryEntry>())?;
        self.image.record(history, action.is_some());
        if let Some(action) = action {
            self.scope.budget.spend(serde_json::to_vec(&action).map_or(0, |it| it.len()))?;
            self.add_step(&title(statement), statement.lines, action, self.variables_in(statement));
        }
        Ok(())
    }

    /// Applies an instruction that changes no files, and returns its text for the history.
    fn configure(&mut self, statement: &Statement) -> Checked<String> {
        let (expander, config) = (self.scope.expander(&self.variables.visible), &mut self.image.config);
        Ok(match &statement.kind {
            StatementKind::Arg(declared) => self.declare(declared)?,
            StatementKind::Env(pairs) => {
                let (pairs, text) = settings::pairs(expander, pairs)?;
                pairs.iter().for_each(|(name, value)| self.set_env(name, value));
                format!("ENV {text}")
            }
            StatementKind::Label(pairs) => {
                let (pairs, text) = settings::pairs(expander, pairs)?;
                config.labels.extend(pairs);
                format!("LABEL {text}")
            }
            StatementKind::Cmd(command) => {
                (config.cmd, config.args_escaped, self.has_own_cmd) = (with_shell(&config.shell, command), true, true);
                format!("CMD {}", settings::quoted_list(&config.cmd))
            }
            StatementKind::Entrypoint(command) => {
                config.entrypoint = with_shell(&config.shell, command);
                if !self.has_own_cmd {
                    config.cmd.clear();
                }
                format!("ENTRYPOINT {}", settings::quoted_list(&config.entrypoint))
            }
            StatementKind::Expose(words) => {
                let ports = settings::ports(expander, words)?;
                config.exposed_ports.extend(ports.iter().map(|port| (port.clone(), json!({}))));
                format!("EXPOSE [{}]", Vec::from_iter(ports).join(" "))
            }
            StatementKind::Volume(words) => {
                let path = |word: &String| expander.flag(Some(word.trim()))?.ok_or("a path of VOLUME is empty".into());
                let paths = words.iter().map(path).collect::<Checked<Vec<_>>>()?;
                config.volumes.extend(paths.iter().map(|path| (path.clone(), json!({}))));
                format!("VOLUME [{}]", paths.join(" "))
            }
            StatementKind::Healthcheck(test) => {
                let text;
                (config.healthcheck, text) = settings::health_check(test, &statement.flags)?;
                format!("HEALTHCHECK {text}")
            }
            StatementKind::Maintainer(name) => {
                self.image.author.clone_from(name);
                format!("MAINTAINER {name}")
            }
            StatementKind::Shell(shell) => {
                config.shell.clone_from(shell);
                format!("SHELL [{}]", shell.join(" "))
            }
            StatementKind::StopSignal(signal) => {
                config.stop_signal = settings::signal(expander.word(signal)?)?;
                format!("STOPSIGNAL {}", config.stop_signal)
            }
            StatementKind::User(user) => {
                config.user = expander.word(user)?;
                format!("USER {}", config.user)
            }
            other => unreachable!("{other:?} is not a setting"),
        })
    }

    fn declare(&mut self, declared: &[(String, Option<String>)]) -> Checked<String> {
        let mut history = "ARG".to_owned();
        for (name, default) in declared {
            let value = match (self.scope.options.build_args.get(name), default) {
                (Some(given), _) => Some(given.clone()),
                (None, Some(default)) => Some(self.expander().word(default)?),
                (None, None) => self.scope.args.get(name).map(str::to_owned),
            };
            self.variables.declared.set(name, "");
            history.extend([" ", name]);
            if let Some(value) = value {
                self.scope.budget.spend(value.len())?;
                self.variables.visible.set(name, &value);
                history.extend(["=", &value]);
            }
        }
        Ok(history)
    }

    fn set_env(&mut self, name: &str, value: &str) {
        self.variables.visible.set(name, value);
        self.variables.env.set(name, value);
    }

    fn grow(&mut self, bytes: usize) -> Checked<()> {
        self.bytes += bytes;
        self.scope.budget.spend(bytes)
    }

    /// Returns the digests of the variables that an instruction names.
    fn variables_in(&self, statement: &Statement) -> BTreeMap<String, Digest> {
        let text = statement.heredocs.iter().fold(statement.text.clone(), |text, it| text + "\n" + &it.content());
        let names: BTreeSet<&str> = text
            .split('$')
            .skip(1)
            .filter_map(|rest| rest.trim_start_matches('{').split(|it: char| !it.is_alphanumeric() && it != '_').next())
            .collect();
        let entry = |name: &str| Some((name.to_owned(), Digest::of(self.variables.visible.get(name)?.as_bytes())));
        names.into_iter().filter_map(entry).collect()
    }

    fn add_step(&mut self, text: &str, lines: LineRange, action: StepAction, variables: BTreeMap<String, Digest>) {
        self.steps.push(BuildStep {
            title: escape_line(&hide_logins(text).replace('\t', " ")),
            lines,
            action,
            variables,
        });
    }

    pub(super) fn expander(&self) -> Expander<'_> {
        self.scope.expander(&self.variables.visible)
    }

    pub(super) fn user(&self) -> Option<String> {
        Some(self.image.config.user.clone()).filter(|user| !user.is_empty())
    }

    /// Resolves a path against the working directory.
    pub(super) fn absolute(&self, path: &str) -> String {
        let dir = if path.starts_with('/') { "" } else { &self.image.config.working_dir };
        rooted(&format!("{dir}/{path}"))
    }

    /// Returns the absolute path of a source. Above the context, `..` cannot mean what the user expects.
    pub(super) fn source_path(&self, from: &FileSource, written: &str) -> String {
        let path = rooted(written);
        if *from == FileSource::Context && clean_path(written).split('/').next() == Some("..") {
            let [written, meant] = [written, &format!(".{path}")].map(quoted);
            self.scope.checks.notice(format!("a source cannot leave the build context, so {written} means {meant}"));
        }
        path
    }

    /// Returns the meaning of a `--from` of this stage.
    pub(super) fn source(&self, name: Option<&str>) -> Option<FileSource> {
        self.node.sources.get(name?).cloned()
    }

    /// Numbers the steps, and returns the stage.
    pub(super) fn finish(self) -> BuildStage {
        let Self { scope, node, mut image, mut steps, base, platform, .. } = self;
        let (name, text) = (scope.stage_name(node.index), &scope.file.stages[node.index]);
        let label =
            if scope.file.stages.len() == 1 && text.name.is_none() { String::new() } else { format!("{name} ") };
        // `FROM` counts as a step only if it fetches something.
        let first = usize::from(matches!(base, FileSource::External(_)));
        let total = (first + steps.len()).to_string();
        let numbered = |number: usize, text: &str| format!("[{label}{number:0$}/{total}] {text}", total.len());
        for (step, number) in steps.iter_mut().zip(first + 1..) {
            step.title = numbered(number, &step.title);
        }
        image.config.env = self.variables.env.assignments();
        let title = numbered(first, &format!("FROM {}", escape_line(&self.base_name)));
        BuildStage { name, title, lines: text.lines, base, platform, steps, image }
    }
}

/// Returns the text of an instruction. A script is shown by its first line.
fn title(statement: &Statement) -> String {
    match (&statement.kind, &statement.heredocs[..]) {
        (StatementKind::Run(CommandForm::Shell(line)), [script]) if *line == script.marker => {
            let content = script.content();
            let (start, more) = content.trim().split_once('\n').map_or((content.trim(), ""), |(it, _)| (it, "..."));
            format!("{} ({start}{more})", statement.text)
        }
        _ => statement.text.clone(),
    }
}

pub(super) fn with_shell(shell: &[String], command: &CommandForm) -> Vec<String> {
    match command {
        CommandForm::Exec(args) => args.clone(),
        CommandForm::Shell(line) if shell.is_empty() => vec!["/bin/sh".to_owned(), "-c".to_owned(), line.clone()],
        CommandForm::Shell(line) => shell.iter().chain([line]).cloned().collect(),
    }
}

/// Returns the absolute, clean form of a path that starts at the root.
pub(super) fn rooted(path: &str) -> String {
    format!("/{}", clean_path(&format!("/{path}")))
}
