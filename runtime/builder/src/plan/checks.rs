//! The checks of a Dockerfile that need its variables or its base images.

use std::collections::BTreeMap;

use super::globals::GlobalScope;
use super::graph::StageNode;
use super::stage::StagePlanner;
use super::{CopySource, FileSource, PlanOptions, StepAction};
use crate::dockerfile::{Checks, CommandForm, LineRange, Statement, StatementKind, quoted};

/// A variable with one of these words in its name seems to hold a secret.
const SECRET_WORDS: &str = "apikey auth credential credentials key passwd password pword secret token";
/// These words in the same name show that it does not.
const HARMLESS_WORDS: &str = "file public version";

/// Checks the `FROM` of each stage.
pub(super) fn check_bases(scope: &GlobalScope<'_>) {
    let checks = scope.checks;
    let declared = scope.file.global_arguments();
    let without_arguments = PlanOptions { build_args: BTreeMap::new(), ..scope.options.clone() };
    let defaults = GlobalScope::new(scope.file, &without_arguments, checks);
    scope.unset.take();
    for (index, stage) in scope.file.stages.iter().enumerate() {
        let lines = stage.lines;
        for word in stage.platform.iter().chain([&stage.image]) {
            // The planner has reported the errors of the needed stages.
            let _ = scope.expander(&scope.args).word(word);
        }
        for name in scope.unset.take().iter().filter(|name| !declared.contains(name.as_str())) {
            checks.warn(lines, "UndefinedArgInFrom", format!("{} needs an ARG before the first FROM", quoted(name)));
        }
        if defaults.as_ref().is_ok_and(|defaults| defaults.base_of(index, None).is_err()) {
            let text =
                format!("{} names no image without --build-arg; give its arguments defaults", quoted(&stage.image));
            checks.warn(lines, "InvalidDefaultArgInFrom", text);
        }
        let is_in_name = |part: &str| stage.name.as_ref().is_some_and(|name| name.contains(part));
        match stage.platform.as_deref() {
            Some("$TARGETPLATFORM" | "${TARGETPLATFORM}") => {
                checks.warn(lines, "RedundantTargetPlatform", "this platform is the default; remove the flag")
            }
            Some(platform) if !platform.contains('$') && !platform.split('/').take(2).any(is_in_name) => {
                let text = "the stage is tied to one platform; give --platform to the build instead";
                checks.warn(lines, "FromPlatformFlagConstDisallowed", text);
            }
            _ => {}
        }
    }
}

/// Checks a stage before its first instruction.
pub(super) fn check_stage(stage: &StagePlanner<'_>, node: &StageNode) {
    let scope = stage.scope;
    let from = scope.file.stages[node.index].lines;
    let found = &stage.image.platform;
    let wanted = node.platform.as_ref().unwrap_or(&scope.target_platform);
    if matches!(node.base, FileSource::External(_)) && (found.os != wanted.os || found.normal().0 != wanted.normal().0)
    {
        let text = format!("the base image is for {}, not for {wanted}", quoted(&found.to_string()));
        scope.checks.warn(from, "InvalidBaseImagePlatform", text);
    }
    let mut last = BTreeMap::new();
    for statement in &node.statements {
        if let Some(keyword @ ("CMD" | "ENTRYPOINT" | "HEALTHCHECK")) = statement.text.split(' ').next()
            && let Some(earlier) = last.insert(keyword, statement.lines)
        {
            scope.checks.warn(
                earlier,
                "MultipleInstructionsDisallowed",
                format!("a later {keyword} replaces this one; remove it"),
            );
        }
    }
}

/// Checks an instruction that the stage has just applied.
pub(super) fn check_statement(stage: &StagePlanner<'_>, statement: &Statement, action: Option<&StepAction>) {
    let checks = stage.scope.checks;
    let lines = statement.lines;
    // Docker does not check the variables of ports, and a file that passes there must pass here.
    let is_checked = !matches!(statement.kind, StatementKind::Expose(_));
    for name in
        stage.scope.unset.take().iter().filter(|name| is_checked && stage.variables.declared.get(name).is_none())
    {
        checks.warn(
            lines,
            "UndefinedVar",
            format!("the variable {} is not defined; declare it with ARG", quoted(name)),
        );
    }
    statement.arguments().for_each(|name| check_name(checks, lines, name));
    if let StatementKind::Env(pairs) = &statement.kind {
        pairs.iter().for_each(|(name, _)| check_name(checks, lines, name));
    }
    match &statement.kind {
        StatementKind::Env(pairs) | StatementKind::Label(pairs) => {
            let arguments = statement.text.trim_start_matches("ONBUILD ").split_once(' ').unwrap_or_default().1;
            if pairs.first().is_some_and(|(name, _)| !arguments.starts_with(&format!("{name}="))) {
                checks.warn(lines, "LegacyKeyValueFormat", "the form NAME VALUE is outdated; write NAME=VALUE");
            }
        }
        StatementKind::Cmd(CommandForm::Shell(_)) | StatementKind::Entrypoint(CommandForm::Shell(_))
            if stage.image.config.shell.is_empty() =>
        {
            let text = r#"a shell may keep signals from the program; write ["PROGRAM", "ARGUMENT"]"#;
            checks.warn(lines, "JSONArgsRecommended", text);
        }
        StatementKind::Expose(ports) => {
            for port in ports.iter().filter(|port| !port.contains('$')) {
                if port.contains(':') {
                    checks.warn(
                        lines,
                        "ExposeInvalidFormat",
                        format!("only the last port of {} counts; remove the rest", quoted(port)),
                    );
                }
                if port.contains(char::is_uppercase) {
                    checks.warn(lines, "ExposeProtoCasing", format!("write {} in lower case", quoted(port)));
                }
            }
        }
        _ => {}
    }
    if let (Some(StepAction::Copy(copy)), Some(ignored)) = (action, &checks.ignored)
        && copy.from == FileSource::Context
    {
        for source in &copy.sources {
            if let CopySource::Path { path, .. } = source
                && path != "/"
                && ignored.excludes(&path[1..])
                && !ignored.may_include_below(&path[1..])
            {
                checks.warn(lines, "CopyIgnoredFile", format!(".dockerignore excludes {}", quoted(&path[1..])));
            }
        }
    }
}

fn check_name(checks: &Checks, lines: LineRange, name: &str) {
    let has_one_of = |words: &str| words.split(' ').any(|word| name.split('_').any(|it| it.eq_ignore_ascii_case(word)));
    if has_one_of(SECRET_WORDS) && !has_one_of(HARMLESS_WORDS) {
        let text = format!("the image reveals the value of {}; use RUN --mount=type=secret", quoted(name));
        checks.warn(lines, "SecretsUsedInArgOrEnv", text);
    }
}
