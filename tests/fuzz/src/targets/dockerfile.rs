//! Parses and plans a Dockerfile, and reads the same bytes as a `.dockerignore`.
//!
//! Properties: line endings do not matter. An error is one line and names a line of the file. A
//! stage uses only earlier stages, and no path leaves its root. No included path is skipped.

use skep_builder::dockerfile::{Dockerfile, DockerfileError};
use skep_builder::pattern::{PathFilter, ignore_patterns};
use skep_builder::plan::{BaseConfigs, BuildPlan, FileSource, PlanOptions, Planned, RunMount, StepAction, plan};
use skep_image::oci::Platform;

pub(super) fn check(input: &[u8]) -> bool {
    if let Ok(filter) = PathFilter::new(&ignore_patterns(input)) {
        assert!(!filter.excludes("a/ä") || filter.excludes("a/ä/b.c") || filter.may_include_below("a/ä"));
    }
    let file = Dockerfile::parse(input);
    if let Ok(text) = str::from_utf8(input) {
        assert_eq!(Dockerfile::parse(text.replace('\n', "\r\n").as_bytes()), file);
    }
    let result = file.and_then(|file| complete_plan(&file));
    match &result {
        Ok(plan) => check_plan(plan),
        Err(error) => {
            let count = input.split(|byte| b"\r\n".contains(byte)).count();
            assert!(error.lines.is_none_or(|it| [1, it.start, it.end, count].is_sorted()), "{error:?}");
            assert!(!error.reason.contains(char::is_control), "{error:?}");
        }
    }
    result.is_ok()
}

fn complete_plan(file: &Dockerfile) -> Result<BuildPlan, DockerfileError> {
    let options = PlanOptions { build_platform: Platform::of_this_machine(), ..PlanOptions::default() };
    let mut configs = BaseConfigs::new();
    loop {
        match plan(file, &options, &configs, &Default::default())? {
            Planned::Needs(missing) => configs.extend(missing.into_keys().map(|it| (it, serde_json::json!({})))),
            Planned::Ready(plan) => return Ok(plan),
        }
    }
}

fn check_plan(plan: &BuildPlan) {
    let stays_inside = |path: &str| !path.split('/').any(|name| name == "..");
    assert!(plan.paths_in(&FileSource::Context).iter().flatten().all(|path| stays_inside(path)));
    for (position, stage) in plan.stages.iter().enumerate() {
        for step in &stage.steps {
            let mut sources = step.action.sources().into_iter().chain([&stage.base]);
            assert!(!sources.any(|source| matches!(source, FileSource::Stage(it) if *it >= position)));
            assert!(match &step.action {
                StepAction::Run(run) => run.mounts.iter().filter_map(RunMount::target).all(stays_inside),
                StepAction::Copy(copy) => stays_inside(&copy.destination),
                StepAction::MakeDir { path, .. } => stays_inside(path),
            });
        }
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    super::bytes_of(&[
        "#syntax=docker/dockerfile:1\nARG V=1.2\nFROM --platform=$BUILDPLATFORM a:${V%.*} AS b\nONBUILD RUN x\nFROM b",
        "#escape=`\nFROM a\nENV A=\"${B:-'ä'}\" `\n C=${PATH//s?/x}\nLABEL a b\nEXPOSE 1-3/udp\nSTOPSIGNAL 9\nUSER u",
        "FROM a\nRUN --mount=type=cache,dst=c,uid=1 --mount=type=secret,id=s --mount=type=ssh <<-E\n\t#!/a\n\tE",
        "FROM a\nFROM scratch\nWORKDIR w\nCOPY --from=0 --parents --chmod=u+x,g=u --exclude=*.c a/./[b-c] <<'E' .\nE",
        "FROM a\nADD --link http://u:p@h.test/a%20 git@h.test:r?tag=v#:d /\nCOPY <<E /\na\n!**/?/*.c\nE",
        "FROM a\nSHELL [\"a\"]\nVOLUME /v\nHEALTHCHECK --interval=1m2s --retries=2 CMD a\nCMD [\"a\"]\nENTRYPOINT b",
    ])
}
