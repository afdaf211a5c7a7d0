//! Tests that the options of pipelines work, or cause a warning.

use std::os::unix::fs::MetadataExt;

use super::*;

fn with_project(test: impl FnOnce(&Project, &TestNetwork)) {
    if can_run_registry() {
        let network = TestNetwork::new();
        test(&Project::new(&network), &network);
    }
}

#[track_caller]
fn assert_says(result: &CommandResult, code: i32, parts: &[&str]) {
    let says = |part: &&str| result.out.contains(part) || result.err.contains(part);
    assert!(result.code == code && parts.iter().all(says), "{result:?}");
}

#[test]
fn broken_rules_fail_only_the_builds_that_ask_for_checks() {
    with_project(|project, _| {
        let text = "FROM busybox\nARG API_TOKEN\nENV A=$UNDEF\nCMD a b";
        let rules = ["SecretsUsedInArgOrEnv", "UndefinedVar", "JSONArgsRecommended"];
        for client in [Client::Skep, Client::Buildx] {
            project.run_with(client, "build --check -", "FROM busybox").ok();
            for (flags, code) in [("", 0), ("--check ", 1), ("--build-arg BUILDKIT_DOCKERFILE_CHECK=error=true ", 1)] {
                assert_says(&project.run_with(client, &format!("build {flags}-"), text), code, &rules);
            }
        }
        assert_says(&project.run_with(Client::Classic, "build -", format!("# check=error=true\n{text}")), 1, &rules);
    });
}

#[test]
fn options_without_an_effect_are_named() {
    with_project(|project, _| {
        project.write("Dockerfile", "FROM busybox AS a\nCOPY ../bin /b");
        let flags = "--cache-from old --no-cache-filter A,typo --build-arg BUILDKIT_INLINE_CACHE=1";
        for client in [Client::Skep, Client::Buildx] {
            let result = project.run(client, &format!("build {flags} ."));
            assert_says(
                &result,
                0,
                &["--cache-from", "typo", "BUILDKIT_INLINE_CACHE", "cannot leave the build context"],
            );
            assert!(!result.err.contains("\"a\""), "{result:?}");
        }
        let result = project.run_with(Client::Skep, "build --check -t web -", "FROM busybox");
        assert_says(&result, 0, &["--check builds nothing"]);
        let result = project.run(Client::Buildx, "build --annotation a=b -o type=image,rewrite-timestamp=true .");
        assert_says(&result, 0, &["annotation", "rewrite-timestamp"]);
        assert_says(
            &project.run(Client::Buildx, "run --rm --cgroup-parent /docker/buildx busybox true"),
            0,
            &["parent cgroup"],
        );
        let plain = project.run_with(Client::Buildx, "build --load -t plain -", "FROM busybox");
        assert!(plain.code == 0 && !plain.err.contains("warning found"), "{plain:?}");
    });
}

#[test]
fn epoch_is_the_time_of_created_and_exported_files() {
    with_project(|project, _| {
        let build = "build -q --build-arg SOURCE_DATE_EPOCH=1700000000";
        project.write("Dockerfile", "FROM busybox\nWORKDIR /app\nCOPY <<E /new/file\nE");
        project.run(Client::Skep, "build .").ok();
        let id = project.run(Client::Skep, &format!("{build} .")).ok();
        assert_eq!(
            project.output_of(&format!("{id} busybox stat -c %Y /app /new /new/file")),
            ["1700000000"; 3].join("\n")
        );
        project.write("Dockerfile", "FROM scratch\nCOPY bin /");
        project.run(Client::Skep, &format!("{build} -o ../out .")).ok();
        project
            .run(
                Client::Buildx,
                &format!("{build} --platform linux/arm64 -o type=local,dest=../out,platform-split=true ."),
            )
            .ok();
        for path in ["../out/tool", "../out/linux_arm64/tool"] {
            assert_eq!(project.path(path).metadata().unwrap().mtime(), 1_700_000_000);
        }
    });
}

#[test]
fn classic_builder_numbers_every_instruction() {
    with_project(|project, _| {
        let lines =
            ["ARG V=1", "FROM busybox AS a", "ENV a=$V", "WORKDIR /w", "FROM scratch", "COPY --from=a /w /w", "CMD a"];
        let output = project.run_with(Client::Classic, "build -", lines.join("\n")).ok();
        let expected = Vec::from_iter(lines.iter().zip(1..).map(|(line, number)| format!("Step {number}/7 : {line}")));
        assert_eq!(Vec::from_iter(output.lines().filter(|line| line.starts_with("Step "))), expected);
    });
}

#[test]
fn private_repository_keeps_its_git_folder_and_is_cached() {
    with_project(|project, network| {
        const SERVER: &str = "10.99.0.1:8000";
        project.write("Dockerfile", "FROM busybox\nCOPY . /src\nCMD busybox stat -c %Y /src/.git/HEAD");
        project.write("../httpd.conf", "/:x-access-token:waxwork\n");
        let script =
            "git init -q; git add .; git -c user.name=test -c user.email=test@example.com commit -qm a; git gc -q";
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", script])
            .env("GIT_COMMITTER_DATE", "1700000000 +0000")
            .env("HOME", project.path("../config"));
        assert!(shell.current_dir(project.path("")).status().unwrap().success());
        let mut server =
            network.command(&["timeout", "300", "busybox", "httpd", "-f", "-c", "httpd.conf", "-p", SERVER]);
        let mut server = server.current_dir(project.path("..")).process_group(0).spawn().unwrap();
        wait_for("the web server", SOON, || network.run(&["curl", "-s", SERVER]).status.success().then_some(()));
        let flags =
            format!("--secret id=GIT_AUTH_TOKEN.{SERVER},src=../key --build-arg BUILDKIT_CONTEXT_KEEP_GIT_DIR=1");
        let builds = [(); 2]
            .map(|()| project.run(Client::Skep, &format!("build -q {flags} http://{SERVER}/shop/.git?mtime=commit")));
        killpg(Pid::from_raw(server.id().cast_signed()), Signal::SIGTERM).unwrap();
        server.wait().unwrap();
        let [first, second] = builds.map(CommandResult::ok);
        assert_eq!(first, second);
        assert_eq!(project.output_of(&first), "1700000000");
    });
}
