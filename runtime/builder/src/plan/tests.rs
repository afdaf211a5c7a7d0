//! Tests of the Dockerfile language, from the text to the plan.

use serde_json::{Value, json};
use skep_image::Digest;
use skep_image::oci::Platform;

use super::*;
use crate::dockerfile::{Checks, Dockerfile, DockerfileError};

fn options(args: &[(&str, &str)]) -> PlanOptions {
    PlanOptions {
        build_args: args.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        build_platform: Platform::parse("linux/amd64").unwrap(),
        ..PlanOptions::default()
    }
}

fn try_plan(text: &str, options: &PlanOptions) -> Result<BuildPlan, DockerfileError> {
    try_checked(text, options, &Checks::default())
}

fn try_checked(text: &str, options: &PlanOptions, checks: &Checks) -> Result<BuildPlan, DockerfileError> {
    let (file, mut configs) = (Dockerfile::parse(text.as_bytes())?, BaseConfigs::new());
    loop {
        let missing = match plan(&file, options, &configs, checks)? {
            Planned::Ready(plan) => return Ok(plan),
            Planned::Needs(missing) => missing,
        };
        for external in missing.into_keys() {
            let config = match external.name.as_str() {
                _ if external.is_context => Value::Null,
                "base" => json!({
                    "config": {"Env": ["PATH=/bin"], "Cmd": ["sh"], "Labels": null, "Hostname": "old"},
                    "rootfs": {"diff_ids": [Digest::of(b"base")]},
                }),
                "arm" => json!({"os": "linux", "architecture": "arm64"}),
                "triggers" => json!({"config": {"OnBuild": ["COPY --from=base a b"]}}),
                other => panic!("the plan must not need {other}"),
            };
            configs.insert(external, config);
        }
    }
}

fn planned(text: &str) -> BuildPlan {
    try_plan(&format!("FROM base AS a\n{text}"), &options(&[("GIVEN", "g"), ("http_proxy", "p")])).unwrap()
}

fn image(plan: &BuildPlan) -> Value {
    let layers = [1, 2, 3].map(|it| BuiltLayer { diff_id: Some(Digest::of(b"")), created_ns: it * 1_000_000_000 });
    serde_json::from_slice(&plan.target().image.finish(&layers)).unwrap()
}

fn titles(plan: &BuildPlan) -> Vec<&str> {
    plan.stages.iter().flat_map(|stage| &stage.steps).map(|step| step.title.as_str()).collect()
}

/// Compares a part of the cache key of the last step.
fn check_steps(table: &[(&str, &str, Value)]) {
    for (text, pointer, expected) in table {
        let step = json!(planned(text).target().steps.last().unwrap().action);
        assert_eq!(step.pointer(pointer), Some(expected), "{text}: {step}");
    }
}

#[test]
fn encoding_and_case_do_not_change_the_result() {
    let text = "# escape=`\nFROM a\nRUN ä `\n # note\n\n b\nCOPY <<x /\n#y\nx\n";
    let expected = Dockerfile::parse(text.as_bytes()).unwrap();
    assert_eq!(expected.stages[0].statements[0].text, "RUN ä  b");
    let marked = format!("\u{feff}{text}");
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let others = [marked, text.replace('\n', "\r\n"), text.to_lowercase(), text.replace('`', "` \t")];
    for other in others.map(String::into_bytes).iter().chain([&utf16]) {
        assert_eq!(Dockerfile::parse(other).as_ref(), Ok(&expected));
    }
    assert!(Dockerfile::parse(b"# \xe4\nFROM a\nRUN \xe4").unwrap_err().to_string().starts_with("line 3: the text"));
}

#[test]
fn instructions_set_the_configuration() {
    for (text, field, expected) in [
        ("ENV A=1\nENV A=2 B=$A\nARG C=3\nENV D a  'b'", "Env", json!(["PATH=/bin", "A=2", "B=1", "D=a  b"])),
        ("FROM scratch", "Env", json!(["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"])),
        ("ENTRYPOINT x", "Cmd", Value::Null),
        ("CMD [\"$own\"]\nENTRYPOINT x", "Cmd", json!(["$own"])),
        ("CMD own\nFROM a\nENTRYPOINT x", "Cmd", Value::Null),
        ("SHELL [\"bash\", \"-c\"]\nCMD ['a']", "Cmd", json!(["bash", "-c", "['a']"])),
        ("LABEL \"a b\"=c\\ d e=", "Labels", json!({"a b": "c d", "e": ""})),
        ("ARG P=\"1-2/UDP 8:3\"\nEXPOSE $P", "ExposedPorts", json!({"1/udp": {}, "2/udp": {}, "3/tcp": {}})),
        ("VOLUME [\"/a b\"]\nVOLUME /c /d", "Volumes", json!({"/a b": {}, "/c": {}, "/d": {}})),
        ("WORKDIR /a/b\nWORKDIR ../c d", "WorkingDir", json!("/a/c d")),
        ("HEALTHCHECK --timeout=1ms cmd a b", "Healthcheck", json!({"Test": ["CMD-SHELL", "a b"], "Timeout": 1000000})),
        ("WORKDIR /a/", "WorkingDir", json!("/a/")),
        ("STOPSIGNAL SIGRTMIN+3", "StopSignal", json!("SIGRTMIN+3")),
        ("ONBUILD RUN <<E\na\nE", "OnBuild", json!(["RUN <<E\na\nE"])),
        ("ONBUILD RUN a\nFROM a", "OnBuild", Value::Null),
        ("", "Hostname", Value::Null),
    ] {
        assert_eq!(image(&planned(text))["config"][field], expected, "{text}");
    }
}

#[test]
fn commands_get_their_variables_scripts_and_mounts() {
    check_steps(&[
        ("ARG GIVEN=x B=$GIVEN UNSET\nFROM a\nRUN x", "/Run/env", json!(["PATH=/bin", "GIVEN=g", "B=g"])),
        ("ARG GIVEN\nFROM base\nRUN --mount=from=a,dst=/a x", "/Run/env", json!(["PATH=/bin"])),
        ("ENV A=e\nARG A=a B=a\nENV B=e\nRUN x", "/Run/env", json!(["PATH=/bin", "A=a", "B=e"])),
        ("RUN <<-E\n\t$a\n\tE", "/Run/args/2", json!("$a\n")),
        ("RUN a << A 3<<'B' >c\n1\nA\n2\nB", "/Run/args/2", json!("a << A 3<<'B' >c\n1\nA\n2\nB")),
        ("RUN a ' <<A' <<<b $((1 << 2))", "/Run/args/2", json!("a ' <<A' <<<b $((1 << 2))")),
        ("RUN <<E\n#!/a\nE", "/Run/mounts/0/Script", json!({"target": "/dev/pipes/E", "content": "#!/a\n"})),
        ("WORKDIR /w\nRUN --mount=dst=a/b --mount=dst=a x", "/Run/mounts/0/Bind/target", json!("/w/a")),
        ("RUN --mount=dst=a,rw x", "/Run/mounts/0/Bind/read_only", json!(false)),
        ("RUN --mount=type=cache,target=$PATH/ x", "/Run/mounts/0/Cache/id", json!("/bin")),
        ("RUN --mount=type=tmpfs,target=t,size=1k x", "/Run/mounts/0/Tmpfs/size_bytes", json!(1024)),
        ("RUN --mount=type=secret,id=s x", "/Run/mounts/0/Secret/target", json!("/run/secrets/s")),
        ("RUN --mount=type=secret,id=s,env=S x", "/Run/mounts/0/Secret/target", Value::Null),
        ("RUN --mount=type=ssh x", "/Run/env/1", json!("SSH_AUTH_SOCK=/run/buildkit/ssh_agent.0")),
        ("RUN --network=none x", "/Run/network", json!("None")),
        ("USER u:g\nWORKDIR w", "/MakeDir", json!({"path": "/w", "owner": "u:g"})),
    ]);
    let plan = planned("RUN x");
    assert!(
        matches!(&plan.target().steps[0].action, StepAction::Run(it) if it.proxy_env == ["HTTP_PROXY=p", "http_proxy=p"])
    );
}

#[test]
fn copies_get_their_sources_and_destination() {
    check_steps(&[
        ("WORKDIR /w\nCOPY a .", "/Copy/destination", json!("/w/")),
        ("WORKDIR /w\nCOPY [\"a\", \"b c\"]", "/Copy/destination", json!("/w/b c")),
        ("ADD ./a/../*.tar /", "/Copy/sources/0/Path", json!({"path": "/*.tar", "unpack": true, "parents": null})),
        (
            "COPY --parents ./a/b/./c /",
            "/Copy/sources/0/Path",
            json!({"path": "/a/b/c", "unpack": false, "parents": 2}),
        ),
        ("COPY <<a /\n'$PATH' \\$b\na", "/Copy/sources", json!([{"Inline": {"name": "a", "content": "'/bin' $b\n"}}])),
        ("COPY b <<'a' /\n$PATH\na", "/Copy/sources/1/Inline/content", json!("$PATH\n")),
        ("ADD http://h.test/..%2Fa%20b?c/d /", "/Copy/sources/0/Url/name", json!("a b")),
        ("ADD http://h.test/a.tar /", "/Copy/sources/0/Url/unpack", json!(false)),
        ("ADD --keep-git-dir git@h.test:r#v1:d /", "/Copy/sources/0/Git/keep_git_dir", json!(true)),
        ("ARG GIVEN\nCOPY --chown=$GIVEN a b", "/Copy/owner", json!("g")),
    ]);
    let paths = |text| planned(text).paths_in(&FileSource::Context).map(|paths| paths.join(" "));
    assert_eq!(paths("COPY --parents a* c/**/d /\nRUN --mount=src=b,dst=b x").unwrap(), "a* b c");
    assert_eq!((paths("COPY a . /"), paths("COPY --from=base a /")), (Some(". a".to_owned()), None));
}

#[test]
fn logins_of_urls_are_in_no_title_key_or_history() {
    let plan = planned("ADD http://u:secret@h.test/a https://secret@h.test/a.git /");
    let shown = json!([titles(&plan), plan.target().steps[0].action, image(&plan)]).to_string();
    assert!(!shown.contains("secret"), "{shown}");
}

#[test]
fn global_arguments_reach_from_and_the_stages_that_declare_them() {
    let text = "ARG G=1\nARG S=for-$TARGETARCH\nFROM --platform=$BUILDPLATFORM base AS for-arm64\n\
        FROM $S\nLABEL before=$G$TARGETOS\nARG G TARGETPLATFORM\nLABEL after=$G,$TARGETPLATFORM";
    let options = PlanOptions { target_platform: Platform::parse("linux/aarch64/v8").ok(), ..options(&[]) };
    let plan = try_plan(text, &options).unwrap();
    assert_eq!(image(&plan)["config"]["Labels"], json!({"before": "", "after": "1,linux/arm64"}));
    assert_eq!(json!([plan.target().platform.architecture, image(&plan)["architecture"]]), json!(["amd64", "arm64"]));
}

#[test]
fn plan_has_only_the_needed_stages() {
    let text = "FROM unused\nRUN 0\nFROM base AS One\nRUN 1\nFROM scratch\nCOPY --from=1 a b";
    let plan = try_plan(text, &options(&[])).unwrap();
    assert_eq!(titles(&plan), ["[one 2/2] RUN 1", "[stage-2 1/1] COPY --from=1 a b"]);
    assert_eq!(plan.target().steps[0].action.sources(), [&FileSource::Stage(0)]);
    let mut options = PlanOptions { target: Some("ONE".to_owned()), ..options(&[]) };
    assert_eq!(titles(&try_plan(text, &options).unwrap()), ["[one 2/2] RUN 1"]);
    options.contexts = ["one".to_owned()].into();
    assert_eq!(titles(&try_plan(text, &options).unwrap()), ["[one 1/1] COPY --from=one / /"]);
    options.contexts = ["base:latest".to_owned()].into();
    assert_eq!(titles(&try_plan(text, &options).unwrap())[0], "[one 1/2] COPY --from=base:latest / /");
}

#[test]
fn triggers_run_in_children_but_not_in_grandchildren() {
    let plan = planned("FROM triggers AS b\nONBUILD RUN x\nFROM b AS c\nFROM c");
    assert_eq!(titles(&plan), ["[b 2/2] ONBUILD COPY --from=base a b", "[c 1/1] ONBUILD RUN x"]);
}

#[test]
fn history_has_an_entry_for_each_instruction() {
    let image = image(&planned("ARG A=1 B\nRUN x\nWORKDIR /\nCOPY --link --chmod=7 $A .\nCMD y"));
    let entries = image["history"].as_array().unwrap().iter();
    assert_eq!(
        entries.map(|it| json!([it["created_by"], it["empty_layer"], it["created"]])).collect::<Value>(),
        json!([
            [null, null, null],
            ["ARG A=1 B", true, "1970-01-01T00:00:01Z"],
            ["RUN |2 A=1 B= /bin/sh -c x # buildkit", null, "1970-01-01T00:00:01Z"],
            ["WORKDIR /", true, "1970-01-01T00:00:01Z"],
            ["COPY --chmod=7 1 . # buildkit", null, "1970-01-01T00:00:02Z"],
            ["CMD [\"/bin/sh\" \"-c\" \"y\"]", true, "1970-01-01T00:00:02Z"],
        ])
    );
    assert_eq!(image["rootfs"]["diff_ids"].as_array().unwrap().len(), 3);
    let fixed = try_plan("FROM base\nRUN x", &options(&[("SOURCE_DATE_EPOCH", "60")])).unwrap();
    assert_eq!(self::image(&fixed)["created"], "1970-01-01T00:01:00Z");
}

#[test]
fn mistakes_name_their_line() {
    let chain = format!("FROM base AS a\n{}", "FROM a AS a\n".repeat(1000));
    let doubling = format!("FROM base\nARG A=a{}", " A=$A$A".repeat(50));
    for (text, start) in [
        ("# syntax=mirror.test/docker/dockerfile:1-labs", "the file has no stage"),
        ("#syntax = other/frontend\nkey: value", "line 1: the frontend \"other/frontend\""),
        ("#escape=x", "line 1: the escape character"),
        ("\nRUN x", "line 2: only ARG"),
        ("FROM $A", "line 1: \"\" is neither a stage nor an image"),
        ("FROM a b", "line 1: FROM has wrong arguments"),
        ("FROM \\\n base\nCPOY a b", "line 3: unknown instruction: CPOY; did you mean COPY?"),
        ("FROM unused\nCOPY --form=a b c\nFROM base", "line 2: unknown flag \"--form\""),
        ("FROM base\nCOPY --from a b c", "line 2: the flag --from needs a value"),
        ("FROM base\nCOPY --from=1 a b", "line 2: there is no stage 1"),
        ("FROM base\nCOPY http://h.test/a b", "line 2: COPY cannot download"),
        ("FROM base\nADD --checksum=1 a b", "line 2: --checksum needs"),
        ("FROM base\nRUN <<E\na\n E", "line 2: the heredoc has no end"),
        ("FROM base\nRUN --mount=dst=a,uid=1 x", "line 2: a mount of the type bind has no option"),
        ("FROM base\nRUN --mount=type=cache x", "line 2: a mount cannot replace /"),
        ("FROM base\nENV A=b c", "line 2: ENV has wrong arguments"),
        ("FROM base\nCMD [1]", "line 2: the array"),
        ("FROM base\nEXPOSE 65536", "line 2: the port"),
        ("FROM base\nSTOPSIGNAL HALT", "line 2: the signal"),
        ("FROM base\nHEALTHCHECK --interval=5 CMD x", "line 2: --interval must"),
        ("FROM base\nONBUILD FROM a", "line 2: FROM is not allowed"),
        ("FROM base AS a\nCOPY --from=b x y\nFROM a AS b", "line 2: the stages form a cycle (b -> a -> b)"),
        (&chain, "line 746: more than 256 stages"),
        (&doubling, "line 2: the file expands to more"),
    ] {
        let error = try_plan(text, &options(&[])).unwrap_err().to_string();
        assert!(error.starts_with(start), "{error}");
    }
}

/// Compares the broken rules of each Dockerfile, as `LINE RULE`.
fn check_rules(table: &[(&str, &str)]) {
    for (text, expected) in table {
        let mut checks = Checks::of_text(text.as_bytes(), None).unwrap();
        checks.covers_all_stages = true;
        checks.ignored = crate::pattern::PathFilter::new(&["tmp", "doc", "!doc/a"].map(str::to_owned)).ok();
        try_checked(text, &options(&[("GIVEN", "base")]), &checks).unwrap();
        let found = Vec::from_iter(checks.warnings.take().iter().map(|it| format!("{} {}", it.lines.start, it.rule)));
        assert_eq!(found.join(", "), *expected, "{text}");
    }
}

#[test]
fn each_rule_names_the_lines_that_break_it() {
    check_rules(&[
        ("FROM base as A", "1 FromAsCasing, 1 StageNameCasing"),
        ("FROM base AS a\nFROM base AS a\nFROM a AS context", "2 DuplicateStageName, 3 ReservedStageName"),
        ("from base\nrun a\nRUN b", "3 ConsistentInstructionCasing"),
        ("FROM base\n\nRUN a \\\n\n b\nRUN a \\\n# c\n b\nRUN <<E\n\nE", "3 NoEmptyContinuation"),
        ("FROM base\nMAINTAINER a", "2 MaintainerDeprecated"),
        ("FROM base\nCMD a\nSHELL [\"b\"]\nENTRYPOINT a", "2 JSONArgsRecommended"),
        ("FROM base AS a\nCMD []\nCMD []\nFROM a\nCMD []", "2 MultipleInstructionsDisallowed"),
        ("ARG A\nFROM base$A\nFROM base$B", "3 UndefinedArgInFrom"),
        ("ARG GIVEN\nFROM $GIVEN", "2 InvalidDefaultArgInFrom"),
        ("ARG B=1\nFROM base\nARG A\nENV C=$A$PATH'$D'\nRUN $E\nCOPY $B/f /\nFROM base", "6 UndefinedVar"),
        ("FROM base AS a\nWORKDIR a\nWORKDIR b\nFROM a\nWORKDIR c", "2 WorkdirRelativePath"),
        ("FROM base\nENV A A=1\nLABEL a b\nENV A=\"b c\"", "2 LegacyKeyValueFormat, 3 LegacyKeyValueFormat"),
        ("FROM base\nARG API_TOKEN MONKEY PUBLIC_KEY", "2 SecretsUsedInArgOrEnv"),
        ("FROM base\nENV db_password=x PASSWORD_FILE=y", "2 SecretsUsedInArgOrEnv"),
        ("FROM --platform=$TARGETPLATFORM base\nFROM --platform=$BUILDPLATFORM base", "1 RedundantTargetPlatform"),
        ("FROM --platform=linux/arm64 arm", "1 FromPlatformFlagConstDisallowed"),
        ("FROM arm\nFROM --platform=linux/arm64 arm AS on-arm64", "1 InvalidBaseImagePlatform"),
        ("FROM base\nEXPOSE 1:2 3/TCP 4/udp $PORT", "2 ExposeInvalidFormat, 2 ExposeProtoCasing"),
        ("FROM base\nCOPY . doc tmp/a /\nCOPY --from=base tmp /", "2 CopyIgnoredFile"),
    ]);
}

#[test]
fn comments_choose_the_rules() {
    check_rules(&[
        ("#check=skip=all\nFROM base as A", ""),
        ("# check=skip=A, FromAsCasing;error=true\nFROM base as A", "2 StageNameCasing"),
        ("FROM base\n# check=skip=UndefinedVar\nUSER $A\nUSER $A", "4 UndefinedVar"),
        ("# note\nFROM base AS a", ""),
        ("#check=experimental=all\nFROM base AS a\n# B is b\nARG B\n# c\nARG D", "6 InvalidDefinitionDescription"),
    ]);
    assert!(Checks::of_text(b"#check=eror=true\nFROM a", None).is_err());
}
