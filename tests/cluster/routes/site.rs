//! A swarm with the image `app`, and the commands that the tests of routes share.

use std::fs;
use std::hash::{DefaultHasher, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine};

/// The root filesystem of the image, as a tar archive.
static APP: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_path_with_name(compile_app(), "app").unwrap();
    archive.into_inner().unwrap()
});

/// Returns the program of the image. Each test is a process, so the first one compiles it for all.
fn compile_app() -> PathBuf {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/routes/app.rs");
    let mut hasher = DefaultHasher::new();
    hasher.write(&fs::read(source).unwrap());
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("app-{:x}", hasher.finish()));
    let lock = fs::File::create(program.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    if !program.exists() {
        let unfinished = program.with_extension("new");
        let mut rustc = Command::new("rustc");
        rustc.args("--edition 2024 -C opt-level=1 -C strip=symbols -C target-feature=+crt-static -o".split(' '));
        CommandResult::of(rustc.arg(&unfinished).arg(source).output().unwrap()).ok();
        fs::rename(unfinished, &program).unwrap();
    }
    program
}

/// Creates a service whose program ends at once when it is stopped.
pub(super) const CREATE: &str = "service create --no-resolve-image --stop-signal KILL";

/// Returns a swarm whose nodes have the image `app`, which exposes port 80.
pub(crate) fn swarm_with_app(managers: usize, workers: usize) -> Swarm {
    let swarm = Swarm::new(managers, workers);
    for machine in &swarm.machines {
        let file = machine.scratch("app.tar");
        fs::write(&file, &*APP).unwrap();
        machine.skep(&["import", "-c", "EXPOSE 80", "-c", r#"CMD ["/app"]"#, file.to_str().unwrap(), "app"]).ok();
    }
    swarm
}

pub(super) fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep(&line.split(' ').collect::<Vec<_>>())
}

/// Writes a Compose file whose services can begin with `<<: *app`, and returns the flags that read it.
pub(super) fn compose_file(machine: &Machine, text: &str) -> String {
    let app = "{image: app, stop_signal: KILL, deploy: {update_config: {monitor: 100ms}}}";
    static FILES: AtomicUsize = AtomicUsize::new(0);
    let file = machine.scratch(&format!("compose-{}.yaml", FILES.fetch_add(1, Ordering::Relaxed)));
    fs::write(&file, format!("x-app: &app {app}\n{text}")).unwrap();
    format!("--resolve-image never -c {}", file.display())
}

pub(crate) fn deploy(machine: &Machine, stack: &str, text: &str) -> CommandResult {
    skep(machine, &format!("stack deploy --prune {} {stack}", compose_file(machine, text)))
}

/// Calls a node from outside, once. Returns the body of a success, or else the status (000: no answer).
pub(crate) fn get(swarm: &Swarm, node: usize, arguments: &str) -> String {
    let target = format!("::{}:", swarm.machines[node].address);
    let curl = ["curl", "-sk", "-m", "60", "--noproxy", "*", "-w", "\n%{http_code}", "--connect-to", &target];
    let output = swarm.network.command(&curl).args(arguments.split(' ')).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let (body, status) = text.rsplit_once('\n').unwrap();
    if status == "200" { body.trim().to_owned() } else { status.to_owned() }
}

/// Returns the process ids of the proxies in the network namespace of a machine.
pub(super) fn edges(machine: &Machine) -> Vec<String> {
    let pids = CommandResult::of(Command::new("ip").args(["netns", "pids", &machine.name]).output().unwrap()).ok();
    let is_edge = |pid: &&str| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"skep:edge\n");
    pids.lines().filter(is_edge).map(str::to_owned).collect()
}
