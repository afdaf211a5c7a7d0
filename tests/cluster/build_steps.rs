//! Tests the results of build steps, their cache, and builds that fail or are interrupted.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::disk::Disk;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

const SECRET: &str = "royal-jelly-4711";

/// A machine with a context.
struct Workshop(Machine);

impl Workshop {
    fn new(machine: Machine) -> Self {
        machine.import_busybox("busybox");
        fs::create_dir(machine.scratch("context")).unwrap();
        fs::write(machine.scratch("key"), SECRET).unwrap();
        let shop = Self(machine);
        shop.shell(include_str!("../builds/make-context"));
        shop
    }

    /// Runs a script in the context.
    fn shell(&self, script: &str) {
        let status = Command::new("sh").args(["-ec", script]).current_dir(self.0.scratch("context")).status();
        assert!(status.unwrap().success(), "{script}");
    }

    /// Starts to build the image `name`.
    fn begin(&self, name: &str, flags: &str, dockerfile: &str) -> Child {
        fs::write(self.0.scratch(name), dockerfile).unwrap();
        let arguments = format!("build --progress plain -t {name} -f {name} --secret id=key,src=key {flags} context");
        let mut command = self.0.skep_command(&arguments.split_whitespace().collect::<Vec<_>>());
        let log = File::create(self.0.scratch(&format!("{name}.log"))).unwrap();
        command.current_dir(self.0.scratch("")).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.0.scratch(&format!("{name}.log"))).unwrap()
    }

    fn end(&self, name: &str, mut build: Child) -> CommandResult {
        let status = wait_for("the build to end", SOON * 3, || build.try_wait().unwrap());
        CommandResult { code: status.code().unwrap_or(-1), out: self.log(name), err: self.log(name) }
    }

    fn build(&self, flags: &str, dockerfile: &str) -> CommandResult {
        self.end("app", self.begin("app", flags, dockerfile))
    }

    fn id(&self, name: &str) -> String {
        self.0.skep(&["image", "inspect", "--format", "{{.Id}}", name]).ok()
    }

    fn run(&self, image: &str, script: &str) -> String {
        let output = self.0.skep(&["run", "--rm", image, "sh", "-c", script]).ok();
        output.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    fn assert_secret_is_nowhere(&self) {
        let places = [self.0.data_dir(), self.0.run_dir(), self.0.scratch("log"), self.0.scratch("app.log")];
        let found = Command::new("grep").args(["-rl", SECRET]).args(places).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&found.stdout), "");
    }

    /// Checks that only the base image is left, and nothing that a prune cannot remove.
    fn assert_nothing_is_left(&self) {
        let (data, run) = (self.0.data_dir(), self.0.run_dir());
        wait_for_value("the containers", 0, || files_in(&run.join("containers")).len());
        wait_for_value("the files of builds", [0, 0, 0, 0, 1], || {
            self.0.skep(&["builder", "prune", "-af"]).ok();
            ["containers", "trash", "builder/files", "images/tmp", "images/layers"]
                .map(|dir| files_in(&data.join(dir)).len())
        });
        assert_eq!(self.0.skep(&["ps", "-aq"]).ok(), "");
        assert_eq!(self.0.skep(&["images", "-aq"]).ok().lines().count(), 1);
        self.assert_secret_is_nowhere();
    }
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

#[test]
fn steps_make_the_same_files_as_in_docker() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let shop = Workshop::new(network.machine());
    let rules = include_str!("../builds/rules.Dockerfile");
    shop.build("", rules).ok();
    assert_eq!(shop.0.skep(&["run", "--rm", "app"]).ok(), "\n", "ENTRYPOINT clears the inherited CMD");
    let archive = shop.0.scratch("saved.tar").display().to_string();
    shop.0.skep(&["save", "-o", &archive, "app"]).ok();
    shop.0.skep(&["load", "-i", &archive]).ok();
    shop.build("-o type=tar,dest=files.tar", rules).ok();
    shop.shell(
        "tar --xattrs --xattrs-include='*' -xf ../files.tar t; getcap t/attributes/owned/capable | grep -q net_bind",
    );

    let flags = "FROM busybox\nRUN mkdir /t && ln -s t /link\nCOPY --link overlay /\nCOPY --parents dir/./**/*.md /t/\n\
                 COPY --exclude=[a-e]* --exclude=[l-t]* --chmod=go-r dir /t/\nCMD [\"own\"]\nENTRYPOINT [\"busybox\"]";
    shop.build("", flags).ok();
    let found = shop.run("app", "cd /link; find . ! -type d | sort; stat -c %a file");
    assert_eq!(found, "./file ./sub/note.md ./through 600");
    assert_has(&shop.0.skep(&["image", "inspect", "--format", "{{.Config.Cmd}}", "app"]).ok(), "own");
}

const CACHED: &str = "FROM busybox AS tool
ARG NOISE
COPY private/file /
RUN head -c 3 /file >/tool
FROM busybox
COPY --from=tool /tool /
RUN --mount=source=dir/sub,target=/m cat /m/note.md >/bound
ARG WORD=a
RUN --mount=type=cache,target=/c echo run >>/c/runs; wc -l </c/runs >/runs
COPY <<EOF /word
$WORD
EOF
";

#[test]
fn cache_follows_the_content_and_explains_a_miss() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut shop = Workshop::new(network.machine());
    shop.build("--metadata-file meta.log", CACHED).ok();
    let first = shop.id("app");
    let metadata: serde_json::Value = serde_json::from_str(&shop.log("meta")).unwrap();
    assert_eq!(metadata["containerimage.config.digest"], first.trim());
    shop.0.skep(&["rmi", "app"]).ok();
    shop.0.kill_daemon();
    shop.0.start();
    shop.shell("touch private/file dir/sub/note.md; echo other >dir/file");
    assert_has(&shop.build("--build-arg NOISE=1", CACHED).ok(), "not cached: variable NOISE is new");
    assert_eq!(shop.id("app"), first);

    for step in ["dir/file /${TO}/", "<<EOF /f\n$TO\nEOF"] {
        let copy = &format!("FROM scratch\nARG TO=a NOISE=a\nCOPY {step}");
        shop.build("", copy).ok();
        assert_has(&shop.build("--build-arg TO=b --build-arg NOISE=b", copy).ok(), "not cached: variable TO changed\n");
    }

    let same_size_and_time = "touch -r private/file ../time; echo THREE >private/file; touch -r ../time private/file";
    for (change, flags, reason, files) in [
        ("", "--build-arg WORD=b", "variable WORD changed", "thrtwo 2 b"),
        ("echo 2 >dir/sub/note.md", "", "file dir/sub/note.md changed", "thr2 3 a"),
        (same_size_and_time, "", "file private/file changed", "THR2 4 a"),
        ("chmod +x dir/sub/note.md", "", "an earlier step changed", "THR2 5 a"),
        ("", "--no-cache=false --network none", "the network changed", "THR2 6 a"),
        ("", "--no-cache", "", "THR2 1 a"),
    ] {
        shop.shell(change);
        assert_has(&shop.build(flags, CACHED).ok(), reason);
        assert_eq!(shop.run("app", "cat /tool /bound /runs /word"), files);
    }
    for word in ["first", "second"] {
        let log = shop.build("", &format!("FROM busybox\nRUN <<EOF\necho {word} >/f\nEOF\nCOPY --link dir /d")).ok();
        assert_eq!((shop.run("app", "cat /f").as_str(), log.contains("CACHED")), (word, word == "second"), "{log}");
        shop.shell(&format!("mkdir -p ../seed/sub; echo {word} >../seed/sub/note.md"));
        let mounts =
            "--mount=type=cache,id=c,from=seed,target=/a --mount=type=cache,id=c,from=seed,source=sub,target=/b";
        shop.build(
            "--build-context seed=seed",
            &format!("FROM busybox\nRUN {mounts} cat /a/sub/note.md /b/note.md >/f"),
        )
        .ok();
        assert_eq!(shop.run("app", "cat /f"), format!("{word} {word}"));
    }
}

#[test]
fn stages_run_in_parallel_and_equal_steps_once() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let shop = Workshop::new(network.machine());
    let stage = |own: &str, other: &str| {
        let script = format!("mkdir /c/{own} && until [ -e /c/{other} ]; do sleep 0.05; done");
        format!("FROM busybox AS {own}\nRUN --mount=type=cache,target=/c {script}\n")
    };
    let dockerfile = format!("{}{}COPY --from=left /etc /etc", stage("left", "right"), stage("right", "left"));
    for (name, build) in ["one", "two"].map(|name| (name, shop.begin(name, "", &dockerfile))) {
        shop.end(name, build).ok();
    }
    assert_eq!(shop.id("one"), shop.id("two"));
}

#[test]
fn secret_is_not_in_the_image_the_log_or_the_state_of_a_failed_step() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let shop = Workshop::new(network.machine());
    let dockerfile = "FROM busybox\nARG WORD=kept\nWORKDIR /w\nRUN --mount=type=secret,id=key --mount=type=secret,id=key,env=KEY \
                      echo $KEY $(cat /run/secrets/key); echo ${#KEY} >length";
    assert_has(&shop.build("", dockerfile).ok(), "<hidden> <hidden>");
    assert_eq!(shop.run("app", "cat length; test ! -e /run"), "16");
    let log = shop.build("", &format!("{dockerfile}; printf o%s ops; exit 3")).refused(1);
    assert_has(&log, " oops\n");
    assert_has(&log, "exit code: 3");
    let image = log.split_once("skep run --rm -it ").unwrap().1.split(' ').next().unwrap();
    assert_eq!(shop.run(image, "echo $WORD $KEY; cat length"), "kept 16");
    shop.assert_secret_is_nowhere();
}

#[test]
fn failed_and_interrupted_builds_leave_nothing() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut shop = Workshop::new(network.machine_with(|it| it.disk = Some(Disk::small(&it.data_dir(), 24))));
    shop.shell(
        "ln -s ../key up; ln -s $PWD/../key out; ln -s loop loop; tar -Pcf up.tar ../context/dir/file
         truncate -s 30M huge; truncate -s 14M large; tar -cf - large | head -c 9000 >cut.tar",
    );
    for (lines, sentence) in [
        ("COPY ../key /", "app:2"),
        ("COPY up /", "\"/up\": not found in the build context"),
        ("RUN --mount=source=out,target=/m cat /m", "\"/out\": not found in the build context"),
        ("COPY ignored/deep/drop /", ".dockerignore"),
        ("COPY loop /", "too many symbolic links"),
        ("ADD up.tar /t/", "leads outside the root"),
        ("ADD cut.tar /t/", "truncated"),
        ("COPY --chown=nemo dir /", "unable to find user nemo"),
        ("WORKDIR /etc/passwd/x", "not a directory"),
        ("RUN [\"absent\"]", "exit code: 127"),
        ("RUN --mount=type=secret,id=other,required true", "secret other: not found"),
        ("RUN --network=host true", "--allow network.host"),
        ("FROM --platform=linux/mips scratch\nRUN true", "cannot execute RUN"),
        ("RUN sleep 999\nFROM busybox\nRUN exit 4\nCOPY --from=0 /etc /", "exit code: 4"),
    ] {
        assert_has(&shop.build("", &format!("FROM busybox\n{lines}")).refused(1), sentence);
    }
    for line in ["COPY huge /", "COPY large /", "RUN cat /dev/zero >/f"] {
        assert_has(&shop.build("", &format!("FROM busybox\n{line}")).refused(1), "no space left on the disk");
        shop.assert_nothing_is_left();
    }
    for kills_daemon in [false, true] {
        interrupt_a_step(&mut shop, kills_daemon);
        shop.assert_nothing_is_left();
    }
    shop.build("", "FROM busybox\nCOPY dir /d\nRUN cat /d/file").ok();
}

fn interrupt_a_step(shop: &mut Workshop, kills_daemon: bool) {
    let seconds = format!("77{}", shop.0.pid());
    let is_step =
        |dir: &PathBuf| fs::read_to_string(dir.join("cmdline")).is_ok_and(|it| it == format!("sleep\0{seconds}\0"));
    let runs = || files_in(Path::new("/proc")).iter().any(is_step);
    let dockerfile = format!("FROM busybox\nCOPY dir /d\nRUN --mount=type=secret,id=key [\"sleep\", \"{seconds}\"]");
    let build = shop.begin("app", "", &dockerfile);
    wait_for_value("the step to run", true, runs);
    if kills_daemon {
        shop.0.kill_daemon();
        shop.0.start();
    } else {
        kill(Pid::from_raw(build.id().cast_signed()), Signal::SIGINT).unwrap();
    }
    assert_ne!(shop.end("app", build).code, 0);
    wait_for_value("the step to run", false, runs);
}
