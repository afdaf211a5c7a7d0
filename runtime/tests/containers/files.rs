//! Tests how the daemon reads and writes the files of running containers. Some of these containers
//! attack the daemon.

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_runtime::files::{ChangeKind, ContainerFiles, FilesError, WriteOptions};
use skep_runtime::{ContainerSpec, Runtime};

use crate::Test;
use crate::support::{TIMEOUT, TestEnv, id, printed, shell, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("daemon_sees_the_same_files_as_the_container", daemon_sees_the_same_files_as_the_container),
    ("archive_omits_the_content_of_system_directories", archive_omits_the_content_of_system_directories),
    ("mounted_files_are_not_exported", mounted_files_are_not_exported),
    ("symlinks_cannot_redirect_the_daemon_to_host_files", symlinks_cannot_redirect_the_daemon_to_host_files),
    ("files_of_an_ended_container_stay_accessible", files_of_an_ended_container_stay_accessible),
];

/// Starts a container, and waits until its program has printed `ready`.
async fn start(env: &TestEnv, runtime: &Arc<Runtime>, spec: ContainerSpec) -> ContainerFiles {
    let info = runtime.create(id("a"), spec).await.unwrap();
    runtime.start(&id("a")).await.unwrap();
    printed(runtime, "a", "ready").await;
    ContainerFiles {
        base: runtime.base_layer(),
        layers: env.image.layers.clone(),
        home: env.config.data_dir.join("containers/a"),
        pid: info.pid,
        ..ContainerFiles::default()
    }
}

/// Returns the spec of a container that is allowed to mount filesystems.
fn mounting(script: &str) -> ContainerSpec {
    ContainerSpec { cap_add: vec!["SYS_ADMIN".to_owned()], ..shell(script) }
}

fn archive(name: &str, text: &str) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_size(text.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    archive.append_data(&mut header, name, text.as_bytes()).unwrap();
    archive.into_inner().unwrap()
}

fn write(files: &ContainerFiles, path: &str, name: &str, text: &str) -> Result<(), FilesError> {
    files.write(path, &mut &archive(name, text)[..], &WriteOptions::default())
}

/// Returns the text of each file in an archive.
fn texts(archive: &[u8]) -> BTreeMap<String, String> {
    let mut archive = tar::Archive::new(archive);
    let text = |entry: std::io::Result<tar::Entry<'_, _>>| {
        let mut entry = entry.unwrap();
        let name = String::from_utf8(entry.path_bytes().into_owned()).unwrap();
        let mut bytes = Vec::new();
        std::io::Read::read_to_end(&mut entry, &mut bytes).unwrap();
        (name, String::from_utf8_lossy(&bytes).into_owned())
    };
    archive.entries().unwrap().map(text).collect()
}

fn read(files: &ContainerFiles, path: &str) -> Result<BTreeMap<String, String>, FilesError> {
    let mut archive = Vec::new();
    files.read(path, &mut archive).map(|()| texts(&archive))
}

fn daemon_sees_the_same_files_as_the_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "mkdir /memory /ro; mount -t tmpfs none /memory; echo 1 > /memory/f; mount -t tmpfs -o ro none /ro; \
                      echo ready; while ! [ -e /memory/answer ]; do sleep 0.1; done; cat /memory/answer; echo done; sleep 1000";
        let files = start(&env, &runtime, mounting(script)).await;
        assert_eq!(read(&files, "/memory/f").unwrap()["f"], "1\n");
        assert_matches!(write(&files, "/ro", "f", ""), Err(FilesError::ReadOnly { what: "mount", .. }));
        write(&files, "/", "ro/f", "").unwrap_err();
        write(&files, "/memory", "answer", "from the daemon\n").unwrap();
        printed(&runtime, "a", "from the daemon").await;
        for (path, name) in [("/etc", "hosts"), ("/", "memory"), ("/", "ro"), ("/", "etc")] {
            let refused = write(&files, path, name, "").unwrap_err();
            assert!(std::error::Error::source(&refused).unwrap().to_string().contains("mounted"), "{refused:?}");
        }
        assert!(read(&files, "/etc/hosts").unwrap()["hosts"].contains("localhost"), "the mounts still exist");
        assert!(files.stat("/memory/f").is_ok());
    });
}

fn archive_omits_the_content_of_system_directories() {
    with_env(async |env| {
        let runtime = env.open().await;
        let files = start(&env, &runtime, shell("echo 1 > /dev/shm/f; echo ready; sleep 1000")).await;
        let all = read(&files, "/").unwrap();
        let kernel: Vec<&String> =
            all.keys().filter(|name| ["/proc/", "/sys/", "/dev/"].iter().any(|dir| name.starts_with(dir))).collect();
        assert_eq!(kernel, ["/dev/", "/proc/", "/sys/"]);
        assert!(all.contains_key("/bin/busybox") && all["/etc/hosts"].contains("localhost"));
        assert_eq!(read(&files, "/dev/shm/f").unwrap()["f"], "1\n", "a path below them can be read");
        assert!(read(&files, "/proc/1/root/").is_err() && read(&files, "/proc/1/cwd/etc").is_err());
    });
}

fn mounted_files_are_not_exported() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "mkdir /memory; mount -t tmpfs none /memory; echo 1 > /memory/f; echo 2 > /own; busybox rm /etc/noexec; \
                      echo ready; sleep 1000";
        let files = start(&env, &runtime, mounting(script)).await;
        let (mut exported, mut layer) = (Vec::new(), Vec::new());
        files.export(&mut exported).unwrap();
        let exported = texts(&exported);
        assert!(exported.contains_key("memory/") && !exported.contains_key("memory/f") && exported["own"] == "2\n");
        for absent in [".dockerenv", "proc/", "dev/", "sys/", "etc/hosts", "etc/mtab", "etc/noexec"] {
            assert!(!exported.contains_key(absent), "{absent}");
        }
        files.write_layer(&mut layer).unwrap();
        let names: Vec<String> = texts(&layer).into_keys().collect();
        assert_eq!(names, ["etc/", "etc/.wh.noexec", "memory/", "own"]);
        let changes = files.changes().unwrap();
        let deleted: Vec<&str> =
            changes.iter().filter(|c| c.kind == ChangeKind::Deleted).map(|c| c.path.as_str()).collect();
        assert_eq!((changes.len(), deleted), (4, vec!["/etc/noexec"]), "{changes:?}");
    });
}

/// The daemon must never follow a container's symlink to files on the host. The container
/// repeatedly replaces the directory `/t/d` with a symlink to a host directory. Meanwhile, the
/// daemon reads and writes files in `/t/d`. *Source:* CVE-2026-41568, CVE-2026-42306.
fn symlinks_cannot_redirect_the_daemon_to_host_files() {
    with_env(async |env| {
        let runtime = env.open().await;
        let outside = env.path().join("outside");
        std::fs::create_dir(&outside).unwrap();
        std::fs::write(outside.join("secret"), "of the machine").unwrap();
        let script = format!(
            "mkdir -p /t/sub; echo ready; while true; do busybox rm -rf /t/d; busybox ln -s {0} /t/d; busybox rm -rf /t/d; \
             busybox ln -s ../../../../../../..{0} /t/d; busybox rm -rf /t/d; busybox ln -s /proc/self/root{0} /t/d; \
             busybox rm -rf /t/d; mkdir /t/d; echo inside > /t/d/secret; done",
            outside.display()
        );
        let files = start(&env, &runtime, shell(&script)).await;
        let (begun, mut found, mut written) = (Instant::now(), 0, 0);
        while begun.elapsed() < Duration::from_secs(3) || found == 0 || written == 0 {
            assert!(begun.elapsed() < TIMEOUT, "the directory was never found");
            for path in ["/t", "/t/d/", "/t/d/secret"] {
                let texts = read(&files, path).unwrap_or_default();
                assert!(texts.values().all(|text| !text.contains("machine")), "{texts:?}");
                found += texts.values().filter(|text| text.contains("inside")).count();
            }
            written += usize::from(write(&files, "/t/d", "new", "").is_ok());
            written += usize::from(write(&files, "/t", "d/sub/new", "").is_ok());
        }
        assert_eq!(names(&outside), ["secret"]);
        assert_eq!(std::fs::read_to_string(outside.join("secret")).unwrap(), "of the machine");
    });
}

fn names(dir: &Path) -> Vec<String> {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn files_of_an_ended_container_stay_accessible() {
    with_env(async |env| {
        let runtime = env.open().await;
        let files = start(&env, &runtime, shell("echo 1 > /own; echo ready")).await;
        runtime.wait(&id("a")).await.unwrap();
        let gone = files.stat("/own").unwrap_err();
        assert_matches!(gone, FilesError::Root { .. });
        let files = ContainerFiles { pid: None, ..files };
        let ended = || write(&files, "/", "new", "2");
        // The kernel removes the mounts of the container shortly after the container has ended.
        let begun = Instant::now();
        while ended().is_err() {
            assert!(begun.elapsed() < TIMEOUT, "{:?}", ended());
        }
        assert_eq!(
            (read(&files, "/own").unwrap()["own"].as_str(), read(&files, "/new").unwrap()["new"].as_str()),
            ("1\n", "2")
        );
        assert!(files.changes().unwrap().iter().any(|change| change.path == "/new"));
        assert!(files.size_bytes().unwrap() >= 3);
    });
}
