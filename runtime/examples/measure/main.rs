//! Measures the time and memory that containers need, without image store and network. Run as root:
//! `cargo run --release -p skep-runtime --example measure -- [warm|idle|parallel|exec|memory|versus] [COUNT]`.
//!
//! - `warm`: creates, starts and removes COUNT containers with the program `true`, one after the
//!   other. Prints the median and the 95th percentile of each step.
//! - `idle`: like `warm`, but with a pause of 100 ms before each container. During the pause, the
//!   caches of the kernel become cold.
//! - `parallel`: creates and starts COUNT containers at once. Prints the time until all of them
//!   run.
//! - `exec`: executes the program `true` COUNT times in one running container, one after the other.
//! - `versus`: compares the time for a full container lifecycle in Skep, crun and runc. All three
//!   use the same root filesystem. See [`oci_runtime`].
//! - `memory`: prints the proportional set size of the shims of COUNT running containers.
#![expect(clippy::print_stdout, reason = "a measuring tool: owns a clock and prints")]

mod cpu_meter;
mod oci_runtime;

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cpu_meter::CpuMeter;
use oci_runtime::OciRuntime;
use skep_image::{Image, ImageConfig};
use skep_runtime::container::{ExecSpec, StreamSelection};
use skep_runtime::{ContainerId, ContainerSpec, Runtime, RuntimeConfig};

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if args.get(1).is_some_and(|a| a == "shim") {
        return skep_runtime::shim::main(&args[2..]);
    }
    let text = |n: usize| args.get(n).map(|a| a.to_string_lossy().into_owned());
    let mode = text(1).unwrap_or_else(|| "warm".to_owned());
    let count = text(2).and_then(|c| c.parse().ok()).unwrap_or(50);
    let tokio = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    tokio.expect("a runtime starts").block_on(measure(mode, count))
}

/// Runs the measurement in a separate tokio task, so that all files and cgroups are removed even if
/// the measurement panics.
async fn measure(mode: String, count: usize) -> ExitCode {
    let root = std::env::temp_dir().join(name());
    let runtime = Runtime::open_bare(config(&root), image(&root)).await.expect("the runtime opens");
    let (shared, dir) = (Arc::clone(&runtime), root.clone());
    let done = tokio::spawn(async move { run_mode(&shared, &dir, &mode, count).await }).await;
    runtime.purge().await.expect("everything is removed");
    std::fs::remove_dir_all(&root).expect("the directory is removed");
    if done.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

async fn run_mode(runtime: &Arc<Runtime>, root: &Path, mode: &str, count: usize) {
    match mode {
        "parallel" => parallel(runtime, count).await,
        "exec" => exec(runtime, count).await,
        "memory" => memory(runtime, count).await,
        "versus" => {
            versus(runtime, root, count, Duration::ZERO).await;
            versus(runtime, root, count.div_ceil(4), Duration::from_millis(100)).await;
        }
        "idle" => sequence(runtime, count, Duration::from_millis(100)).await,
        _ => sequence(runtime, count, Duration::ZERO).await,
    }
}

/// Returns the name that this process uses for all its files and cgroups.
fn name() -> String {
    format!("skep-measure-{}", std::process::id())
}

fn config(root: &Path) -> RuntimeConfig {
    let executable = std::env::current_exe().expect("this program has a path");
    RuntimeConfig {
        data_dir: root.join("data"),
        run_dir: Path::new("/dev/shm").join(root.file_name().expect("the directory has a name")),
        cgroup_parent: format!("{}/containers", name()),
        shim_command: vec![executable.clone().into(), "shim".into()],
        builtin_executable: executable,
        bridge_name: "unused".to_owned(),
        bridge_address: Ipv4Addr::LOCALHOST.into(),
        nft_table: "unused".to_owned(),
    }
}

/// Creates an image that contains busybox and no other program.
fn image(root: &Path) -> Image {
    let layer = root.join("layer");
    // Every real image has these directories and files. If they were missing, each container would
    // have to create them in its writable layer.
    for dir in ["bin", "etc", "proc", "dev", "sys"] {
        std::fs::create_dir_all(layer.join(dir)).expect("the layer is created");
    }
    for file in ["hosts", "hostname", "resolv.conf"] {
        std::fs::write(layer.join("etc").join(file), "").expect("the layer is created");
    }
    std::fs::copy("/usr/bin/busybox", layer.join("bin/busybox")).expect("busybox is installed");
    for name in ["true", "sleep"] {
        std::os::unix::fs::symlink("busybox", layer.join("bin").join(name)).expect("the link is created");
    }
    Image {
        id: "sha256:measure".to_owned(),
        references: Vec::new(),
        layers: vec![layer],
        config: ImageConfig::default(),
        size_bytes: 0,
        created: String::new(),
        architecture: String::new(),
        os: String::new(),
        repo_digests: Vec::new(),
        parent: String::new(),
    }
}

fn spec(command: &[&str]) -> ContainerSpec {
    ContainerSpec { args: command.iter().map(|a| (*a).to_owned()).collect(), ..ContainerSpec::default() }
}

fn id(number: usize) -> ContainerId {
    ContainerId::new(format!("c{number}")).expect("letters and digits")
}

async fn sequence(runtime: &Arc<Runtime>, count: usize, rest: Duration) {
    let mut parts: [Vec<Duration>; 5] = Default::default();
    for number in 0..count + 5 {
        tokio::time::sleep(rest).await;
        let id = id(number);
        let begin = Instant::now();
        runtime.create(id.clone(), spec(&["true"])).await.expect("the container is created");
        let created = Instant::now();
        runtime.start(&id).await.expect("the container starts");
        let started = Instant::now();
        runtime.wait(&id).await.expect("the container ends");
        let ended = Instant::now();
        runtime.remove(&id).await.expect("the container is removed");
        let removed = Instant::now();
        // The first containers are not counted, because they only warm up the caches.
        if number >= 5 {
            let spans = [created - begin, started - created, ended - started, removed - ended, removed - begin];
            parts.iter_mut().zip(spans).for_each(|(part, span)| part.push(span));
        }
    }
    for (name, part) in ["create", "start", "exit", "remove", "total"].iter().zip(&mut parts) {
        part.sort_unstable();
        println!("{name:8} median {:>8.2?}  p95 {:>8.2?}", part[part.len() / 2], part[part.len() * 95 / 100]);
    }
}

/// Compares Skep, crun and runc by running containers with each of them. The order of the runtimes
/// changes in each round, because the order affects the caches. The output includes the 10th
/// percentile. On a busy machine, this percentile is the best estimate of the time that an idle
/// machine would need.
async fn versus(runtime: &Arc<Runtime>, root: &Path, count: usize, rest: Duration) {
    let (meter, parent) = (CpuMeter::new(&name()), name());
    let others = ["crun", "runc"].map(|name| OciRuntime::new(name, root, &root.join("layer"), &parent));
    let mut runs: [Vec<RunTimes>; 3] = Default::default();
    // The first containers are not counted, because they only warm up the caches.
    for number in 0..3 * (count + 2) {
        tokio::time::sleep(rest).await;
        let side = (number + number / 3) % 3;
        let (begin, used) = (Instant::now(), meter.used());
        match side.checked_sub(1) {
            None => run_container(runtime, &id(number)).await,
            Some(other) => others[other].run(&format!("c{number}")),
        }
        if number >= 6 {
            runs[side].push(RunTimes { wall: begin.elapsed(), processor: meter.used() - used });
        }
    }
    print_versus(&runs, rest);
}

/// The duration of a full container lifecycle, from creation to removal.
struct RunTimes {
    wall: Duration,
    processor: Duration,
}

fn print_versus(runs: &[Vec<RunTimes>; 3], rest: Duration) {
    let filter = if oci_runtime::has_profile() { "with" } else { "WITHOUT" };
    println!("create, start, exit, delete; pause of {rest:?} before each; crun and runc {filter} a system call filter");
    let sorted = |side: usize, of: fn(&RunTimes) -> Duration| {
        let mut times: Vec<Duration> = runs[side].iter().map(of).collect();
        times.sort_unstable();
        times
    };
    for (what, of) in [("wall", (|run| run.wall) as fn(&RunTimes) -> Duration), ("processor", |run| run.processor)] {
        let ours = sorted(0, of);
        for (side, name) in ["skep", "crun", "runc"].iter().enumerate() {
            let times = sorted(side, of);
            let at = |percent: usize| times[times.len() * percent / 100];
            let ratio = |percent: usize| at(percent).as_secs_f64() / ours[ours.len() * percent / 100].as_secs_f64();
            let (median, tenth, p95) = (at(50), at(10), at(95));
            let (of_medians, of_tenths) = (ratio(50), ratio(10));
            println!(
                "{what:9} {name:4} median {median:>8.2?} ({of_medians:.2} times ours)  p10 {tenth:>8.2?} ({of_tenths:.2})  p95 {p95:>8.2?}"
            );
        }
    }
}

/// Creates and starts a container, waits for it to exit, and removes it.
async fn run_container(runtime: &Arc<Runtime>, id: &ContainerId) {
    runtime.create(id.clone(), spec(&["true"])).await.expect("the container is created");
    runtime.start(id).await.expect("the container starts");
    runtime.wait(id).await.expect("the container ends");
    runtime.remove(id).await.expect("the container is removed");
}

async fn all_at_once(runtime: &Arc<Runtime>, count: usize) {
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..count {
        let runtime = Arc::clone(runtime);
        tasks.spawn(async move {
            runtime.create(id(number), spec(&["sleep", "1000"])).await.expect("the container is created");
            runtime.start(&id(number)).await.expect("the container starts");
        });
    }
    tasks.join_all().await;
}

async fn parallel(runtime: &Arc<Runtime>, count: usize) {
    for round in 0..5 {
        let begin = Instant::now();
        all_at_once(runtime, count).await;
        let running = begin.elapsed();
        let mut removals = tokio::task::JoinSet::new();
        for number in 0..count {
            let runtime = Arc::clone(runtime);
            removals.spawn(async move { runtime.remove(&id(number)).await.expect("the container is removed") });
        }
        removals.join_all().await;
        println!("round {round}: {count} running after {running:.1?}, all removed after {:.1?}", begin.elapsed());
    }
}

async fn exec(runtime: &Arc<Runtime>, count: usize) {
    runtime.create(id(0), spec(&["sleep", "1000"])).await.expect("the container is created");
    runtime.start(&id(0)).await.expect("the container starts");
    let (mut started, mut ended) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let program = ExecSpec { command: vec!["true".to_owned()], ..ExecSpec::default() };
        let outputs = StreamSelection { stdin: false, stdout: true, stderr: true };
        let begin = Instant::now();
        let mut exec = runtime.exec(&id(0), program, outputs).await.expect("the program starts");
        started.push(begin.elapsed());
        exec.exit.wait_for(Option::is_some).await.expect("the program ends");
        ended.push(begin.elapsed());
    }
    for (name, mut times) in [("start", started), ("total", ended)] {
        times.sort_unstable();
        println!("{name:8} median {:>8.2?}  p95 {:>8.2?}", times[times.len() / 2], times[times.len() * 95 / 100]);
    }
}

async fn memory(runtime: &Arc<Runtime>, count: usize) {
    all_at_once(runtime, count).await;
    let mut sizes: Vec<(u64, u64)> = runtime.list().iter().filter_map(|c| shim_of(c.pid?)).map(sizes_kib).collect();
    sizes.sort_unstable();
    let (pss, rss) = sizes[sizes.len() / 2];
    println!("{} shims: median PSS {pss} KiB, RSS {rss} KiB", sizes.len());
}

fn shim_of(init: u32) -> Option<u32> {
    let stat = std::fs::read_to_string(format!("/proc/{init}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}

fn sizes_kib(pid: u32) -> (u64, u64) {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let field = |name: &str| {
        let line = text.lines().find_map(|l| l.strip_prefix(name));
        line.and_then(|l| l.split_whitespace().next()?.parse().ok()).unwrap_or(0)
    };
    (field("Pss:"), field("Rss:"))
}
