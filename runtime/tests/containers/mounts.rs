//! Tests the mounts that users can request: directories, files, memory filesystems and images.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use skep_runtime::container::{Mount, MountAccess, MountSource, Propagation};
use skep_runtime::{ContainerSpec, Runtime};

use crate::Test;
use crate::support::{TestEnv, id, output, printed, run, scaled, shell, spec, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("container_can_write_to_a_mounted_directory", container_can_write_to_a_mounted_directory),
    ("missing_mount_points_are_created", missing_mount_points_are_created),
    ("mounts_below_a_read_only_mount_are_also_read_only", mounts_below_a_read_only_mount_are_also_read_only),
    ("subpath_cannot_lead_out_of_its_volume", subpath_cannot_lead_out_of_its_volume),
    ("memory_filesystem_has_the_requested_options", memory_filesystem_has_the_requested_options),
    ("container_can_mount_another_image", container_can_mount_another_image),
    ("mounts_can_replace_etc_hosts_and_dev_shm", mounts_can_replace_etc_hosts_and_dev_shm),
    (
        "new_mounts_of_the_machine_can_appear_in_a_running_container",
        new_mounts_of_the_machine_can_appear_in_a_running_container,
    ),
    ("image_volume_is_not_created_below_a_mount", image_volume_is_not_created_below_a_mount),
    (
        "symlinks_in_the_image_cannot_redirect_mounts_to_protected_paths",
        symlinks_in_the_image_cannot_redirect_mounts_to_protected_paths,
    ),
    ("mount_at_dev_cannot_redirect_standard_input", mount_at_dev_cannot_redirect_standard_input),
    ("system_directory_stays_protected_under_a_user_mount", system_directory_stays_protected_under_a_user_mount),
    ("another_container_cannot_move_a_mount_point", another_container_cannot_move_a_mount_point),
    ("mount_with_missing_source_is_refused", mount_with_missing_source_is_refused),
];

pub(crate) fn bind(path: &Path, target: &str) -> Mount {
    let source = MountSource::Path { path: path.to_owned(), subpath: String::new(), recursive: true };
    from(source, target)
}

fn from(source: MountSource, target: &str) -> Mount {
    Mount { target: target.to_owned(), source, access: MountAccess::Writable, propagation: Propagation::Rprivate }
}

fn tmpfs(options: &str, target: &str) -> Mount {
    from(MountSource::Tmpfs { options: options.to_owned() }, target)
}

fn with_mounts(mounts: &[Mount], script: &str) -> ContainerSpec {
    ContainerSpec { mounts: mounts.to_vec(), ..shell(script) }
}

/// Creates a directory that contains one file.
fn directory(env: &TestEnv, name: &str) -> PathBuf {
    let dir = env.path().join("machine").join(name);
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("file"), format!("{name}\n")).unwrap();
    dir
}

/// A tmpfs mount on the host. It is unmounted on drop.
struct MachineMount(PathBuf);

impl MachineMount {
    fn new(at: &Path) -> Self {
        std::fs::create_dir_all(at).unwrap();
        mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        // A mount below a shared mount is shared, too. Under systemd, `/` is shared.
        mount(None::<&str>, at, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>).unwrap();
        Self(at.to_owned())
    }

    fn share(&self) {
        mount(None::<&str>, &self.0, None::<&str>, MsFlags::MS_SHARED, None::<&str>).unwrap();
    }
}

impl Drop for MachineMount {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

fn container_can_write_to_a_mounted_directory() {
    with_env(async |env| {
        let (data, inner) = (directory(&env, "data"), directory(&env, "inner"));
        let mounts = [bind(&inner, "/srv/data/inner"), bind(&data, "/srv/data")];
        let script =
            "cat /srv/data/file /srv/data/inner/file; echo new > /srv/data/new; echo new > /srv/data/inner/new";
        let (exit, output) = run(&env.open().await, "a", with_mounts(&mounts, script)).await;
        assert_eq!((exit.code, output.as_str()), (0, "data\ninner\n"));
        assert!(data.join("new").exists() && inner.join("new").exists() && !data.join("inner/new").exists());
    });
}

fn missing_mount_points_are_created() {
    with_env(async |env| {
        let data = directory(&env, "data");
        let layer = &env.image.layers[0];
        // In many images, `/etc/localtime` is a dangling symlink.
        symlink("../usr/share/zoneinfo/UTC", layer.join("etc/localtime")).unwrap();
        symlink("/var/../run/deep", layer.join("link")).unwrap();
        let file = data.join("file");
        let mounts = [bind(&file, "/a/b/c"), bind(&file, "/etc/localtime"), bind(&data, "/link/here")];
        let script = "cat /a/b/c /usr/share/zoneinfo/UTC /run/deep/here/file; stat -c '%a %u' /a/b /run/deep";
        let (_, output) = run(&env.open().await, "a", with_mounts(&mounts, script)).await;
        assert_eq!(output, "data\ndata\ndata\n755 0\n755 0\n");
        let wrong = with_mounts(&[bind(&data, "/etc/passwd")], "true");
        let error = env.open().await.create(id("b"), wrong).await.unwrap_err().to_string();
        assert!(error.contains("the source is a directory, but the container has a file there"), "{error}");
        symlink("loop", layer.join("loop")).unwrap();
        let error = env.open().await.create(id("b"), with_mounts(&[bind(&data, "/loop/x")], "true")).await;
        assert!(error.unwrap_err().to_string().contains("loop of links"));
    });
}

fn mounts_below_a_read_only_mount_are_also_read_only() {
    with_env(async |env| {
        let data = directory(&env, "data");
        let below = MachineMount::new(&data.join("below"));
        let runtime = env.open().await;
        let script = "touch /data/x 2>/dev/null && echo top; touch /data/below/x 2>/dev/null && echo below; true";
        let cases = [
            (MountAccess::Writable, true, "top\nbelow\n"),
            (MountAccess::ReadOnly, true, ""),
            (MountAccess::ReadOnlyStrict, true, ""),
            (MountAccess::ReadOnlyTop, true, "below\n"),
            (MountAccess::ReadOnlyTop, false, ""),
        ];
        for (number, (access, recursive, expected)) in cases.into_iter().enumerate() {
            let source = MountSource::Path { path: data.clone(), subpath: String::new(), recursive };
            let mounts = [Mount { access, ..from(source, "/data") }];
            let (_, output) = run(&runtime, &format!("c{number}"), with_mounts(&mounts, script)).await;
            assert_eq!(output, expected, "{access:?}");
        }
        drop(below);
    });
}

fn subpath_cannot_lead_out_of_its_volume() {
    with_env(async |env| {
        let (data, outside) = (directory(&env, "data"), directory(&env, "outside"));
        std::fs::create_dir(data.join("inside")).unwrap();
        std::fs::write(data.join("inside/file"), "inside\n").unwrap();
        for (name, target) in [("good", "inside"), ("up", "../outside"), ("root", "/")] {
            symlink(target, data.join(name)).unwrap();
        }
        symlink(&outside, data.join("absolute")).unwrap();
        let runtime = env.open().await;
        let with = |subpath: &str| {
            let source = MountSource::Path { path: data.clone(), subpath: subpath.to_owned(), recursive: true };
            with_mounts(&[from(source, "/data")], "cat /data/file")
        };
        for (name, subpath) in [("a", "inside"), ("b", "good/../good")] {
            assert_eq!(run(&runtime, name, with(subpath)).await.1, "inside\n");
        }
        for subpath in ["up", "root", "absolute", "../outside", "inside/../../outside"] {
            let error = runtime.create(id("c"), with(subpath)).await.unwrap_err().to_string();
            assert!(error.contains("leads out of the source"), "{subpath}: {error}");
        }
        assert!(runtime.create(id("c"), with("missing")).await.unwrap_err().to_string().contains("No such file"));
    });
}

fn memory_filesystem_has_the_requested_options() {
    with_env(async |env| {
        let runtime = env.open().await;
        let mounts =
            [tmpfs("size=1m,mode=700,exec", "/made"), tmpfs("", "/tmp"), tmpfs("", "/new"), tmpfs("ro", "/ro")];
        let script = "stat -c %a /made /tmp /new; cp /bin/busybox /new; dd if=/dev/zero of=/made/x bs=64k count=32 2>/dev/null; \
                      stat -c %s /made/x; touch /ro/x 2>/dev/null || echo sealed; \
                      for d in /made /new; do grep \" $d \" /proc/mounts | cut -d' ' -f4 | grep -o noexec; done";
        let script = script.replace("cp ", "busybox cp ").replace("cut ", "busybox cut ");
        let (_, output) = run(&runtime, "a", with_mounts(&mounts, &script)).await;
        assert_eq!(output, "700\n755\n1777\n1048576\nsealed\nnoexec\n");
        let error = runtime.create(id("b"), with_mounts(&[tmpfs("size=much", "/x")], "true")).await.unwrap_err();
        assert!(error.to_string().contains("size=much"), "{error}");
    });
}

fn container_can_mount_another_image() {
    with_env(async |env| {
        let (lower, upper) = (directory(&env, "lower"), directory(&env, "upper"));
        std::fs::create_dir(lower.join("sub")).unwrap();
        std::fs::write(lower.join("sub/only"), "only\n").unwrap();
        symlink("/sub/only", upper.join("link")).unwrap();
        let layers = vec![lower.clone(), upper];
        let image = |layers: &[PathBuf], subpath: &str| MountSource::Layers {
            layers: layers.to_vec(),
            subpath: subpath.to_owned(),
        };
        let mounts = [
            from(image(&layers, ""), "/image"),
            from(image(&layers, "link"), "/linked"),
            from(image(&[lower], ""), "/single"),
        ];
        let script = "cat /image/file /image/sub/only /linked /single/file; \
                      for d in /image /single; do touch $d/x 2>&1 | grep -o 'Read-only'; done";
        let runtime = env.open().await;
        let (_, output) = run(&runtime, "a", with_mounts(&mounts, script)).await;
        assert_eq!(output, "upper\nonly\nonly\nlower\nRead-only\nRead-only\n");
        let outside = with_mounts(&[from(image(&layers, "../../etc"), "/x")], "true");
        assert!(runtime.create(id("b"), outside).await.is_err(), "the image has no such path");
    });
}

fn mounts_can_replace_etc_hosts_and_dev_shm() {
    with_env(async |env| {
        let (data, shared) = (directory(&env, "data"), directory(&env, "shared"));
        let mounts = [bind(&data.join("file"), "/etc/hosts"), bind(&shared, "/dev/shm")];
        for (name, read_only) in [("a", false), ("b", true)] {
            let spec = ContainerSpec {
                read_only,
                ..with_mounts(&mounts, "cat /etc/hosts /dev/shm/file; echo x > /dev/shm/x")
            };
            assert_eq!(run(&env.open().await, name, spec).await.1, "data\nshared\n");
        }
        assert!(shared.join("x").exists());
    });
}

fn new_mounts_of_the_machine_can_appear_in_a_running_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        let top = MachineMount::new(&env.path().join("top"));
        std::fs::create_dir(top.0.join("later")).unwrap();
        let with = |propagation| Mount { propagation, ..bind(&top.0, "/top") };
        for propagation in [Propagation::Rslave, Propagation::Shared] {
            let error =
                runtime.create(id("a"), with_mounts(&[with(propagation)], "true")).await.unwrap_err().to_string();
            assert!(error.contains("its source is not on a shared"), "{error}");
        }
        top.share();
        let script = "echo ready; until test -e /go; do sleep 0.02; done; ls /top/later; true";
        let wait = script.replace("/go", "/top/go");
        let cases = [
            ("slave", Propagation::Slave, "seen\n"),
            ("shared", Propagation::Rshared, "seen\n"),
            ("private", Propagation::Private, ""),
        ];
        for (name, propagation, _) in cases {
            runtime.create(id(name), with_mounts(&[with(propagation)], &wait)).await.unwrap();
            runtime.start(&id(name)).await.unwrap();
            printed(&runtime, name, "ready").await;
        }
        let later = MachineMount::new(&top.0.join("later"));
        std::fs::write(later.0.join("seen"), "").unwrap();
        std::fs::write(top.0.join("go"), "").unwrap();
        for (name, _, expected) in cases {
            runtime.wait(&id(name)).await.unwrap();
            assert_eq!(output(&runtime, name).await, format!("ready\n{expected}"), "{name}");
            runtime.remove(&id(name)).await.unwrap();
        }
        assert!(later.0.join("seen").exists(), "the end of a container must not unmount anything on the machine");
        drop(later);
        drop(top);
    });
}

fn image_volume_is_not_created_below_a_mount() {
    with_env(async |env| {
        let data = directory(&env, "data");
        let mut image = env.image.clone();
        image.config.volumes = vec!["/var/lib/db".to_owned(), "/cache".to_owned()];
        let runtime = Runtime::open_bare(env.config.clone(), image).await.unwrap();
        let spec =
            ContainerSpec { read_only: true, ..with_mounts(&[bind(&data, "/var/lib")], "ls /var/lib; touch /cache/x") };
        let (exit, output) = run(&runtime, "a", spec).await;
        assert_eq!((exit.code, output.as_str()), (0, "file\n"));
        assert!(!data.join("db").exists(), "no directory is created in the mount");
    });
}

/// If a symlink could redirect a mount, an image could show fake files to programs that trust
/// `/proc`. *Source:* CVE-2019-16884, CVE-2019-19921, CVE-2025-52881.
fn symlinks_in_the_image_cannot_redirect_mounts_to_protected_paths() {
    with_env(async |env| {
        let data = directory(&env, "data");
        let layer = &env.image.layers[0];
        let runtime = env.open().await;
        for target in
            ["/proc", "/proc/self", "/proc/sys/kernel", "/dev", "/sys/fs/cgroup", "/", "/proc/self/root", "/proc/1/cwd"]
        {
            symlink(target, layer.join("link")).unwrap();
            for mounts in [[bind(&data, "/link")], [tmpfs("", "/link")]] {
                let error = runtime.create(id("a"), with_mounts(&mounts, "true")).await.unwrap_err().to_string();
                assert!(error.contains("/link: the path leads to") && error.contains("protected"), "{target}: {error}");
            }
            std::fs::remove_file(layer.join("link")).unwrap();
        }
        for target in ["/proc", "/proc/sys", "/proc/1"] {
            let error =
                runtime.create(id("a"), with_mounts(&[bind(&data, target)], "true")).await.unwrap_err().to_string();
            assert!(error.contains("protected"), "{target}: {error}");
        }
        let allowed = with_mounts(&[bind(&data.join("file"), "/proc/uptime")], "cat /proc/uptime");
        assert_eq!(run(&runtime, "b", allowed).await.1, "data\n", "lxcfs needs this");
    });
}

/// In this test, `/dev` is a volume with hostile links. *Source:* CVE-2025-31133, CVE-2026-88265.
fn mount_at_dev_cannot_redirect_standard_input() {
    with_env(async |env| {
        let (dev, victim) = (directory(&env, "dev"), env.path().join("victim"));
        std::fs::write(&victim, "").unwrap();
        for name in ["null", "console", "ptmx", "stdin"] {
            symlink("/victim", dev.join(name)).unwrap();
        }
        let mounts = [bind(&dev, "/dev"), bind(&victim, "/victim"), bind(Path::new("/sys"), "/sys")];
        let script = "readlink /proc/self/fd/0; echo lost >&0; test -s /proc/kcore && echo open; ls /sys/firmware; stat -c %u /victim";
        let (_, output) = run(&env.open().await, "a", with_mounts(&mounts, script)).await;
        assert_eq!(output, "/dev/null\n0\n");
        assert_eq!(std::fs::read(&victim).unwrap(), b"");
    });
}

fn system_directory_stays_protected_under_a_user_mount() {
    with_env(async |env| {
        let mounts = [bind(Path::new("/sys"), "/sys"), bind(Path::new("/proc"), "/proc")];
        let script = "ls /sys/firmware; head -c 1 /proc/timer_list; (: >> /proc/sys/kernel/core_pattern) 2>/dev/null && echo open; \
                      test -d /proc/self && echo fine";
        let (_, output) = run(&env.open().await, "a", with_mounts(&mounts, script)).await;
        assert_eq!(output, "fine\n");
        let spec = ContainerSpec {
            show_system_paths: true,
            ..with_mounts(&mounts, "(: >> /proc/sys/kernel/core_pattern) && echo open")
        };
        assert_eq!(run(&env.open().await, "b", spec).await.1, "open\n");
    });
}

/// Simulates another container that uses the same volume. That container repeatedly swaps a
/// directory with a symlink, while the runtime uses this directory as a mount point. *Source:*
/// CVE-2021-30465.
fn another_container_cannot_move_a_mount_point() {
    with_env(async |env| {
        let (data, secret) = (directory(&env, "data"), directory(&env, "secret"));
        std::fs::create_dir(data.join("dir")).unwrap();
        symlink("/proc/sys", data.join("link")).unwrap();
        let (is_done, attacked) = (Arc::new(AtomicBool::new(false)), data.clone());
        let done = Arc::clone(&is_done);
        let attacker = std::thread::spawn(move || {
            while !done.load(Ordering::Relaxed) {
                renameat_with(CWD, attacked.join("dir"), CWD, attacked.join("link"), RenameFlags::EXCHANGE).unwrap();
            }
        });
        let runtime = env.open().await;
        let mounts = [bind(&data, "/data"), bind(&secret, "/data/dir")];
        let mut places = Vec::new();
        for attempt in 0.. {
            if attempt >= scaled(60) && !places.is_empty() {
                break;
            }
            assert!(attempt < 600, "the attack has prevented every creation");
            // The attack can make the creation of the container fail, but cannot move the mount
            // point.
            let Ok(info) = runtime.create(id("a"), with_mounts(&mounts, "true")).await else { continue };
            let table = std::fs::read_to_string(format!("/proc/{}/mountinfo", info.pid.unwrap())).unwrap();
            let mut fields = table.lines().map(|line| line.split(' ').skip(3));
            let place =
                fields.find_map(|mut line| line.next()?.ends_with("machine/secret").then(|| line.next())).unwrap();
            places.push(place.unwrap().to_owned());
            runtime.remove(&id("a")).await.unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
        attacker.join().unwrap();
        assert!(!places.is_empty() && places.iter().all(|place| place.starts_with("/data/")), "{places:?}");
    });
}

fn mount_with_missing_source_is_refused() {
    with_env(async |env| {
        let runtime = env.open().await;
        let missing = ContainerSpec { mounts: vec![bind(Path::new("/no/such/path"), "/x")], ..spec(&["true"]) };
        let error = runtime.create(id("a"), missing).await.unwrap_err().to_string();
        assert!(error.starts_with("mount the volumes: /x: /no/such/path on the machine: No such file"), "{error}");
        let twice = [tmpfs("", "/x"), tmpfs("", "//x/")];
        let error = runtime.create(id("a"), with_mounts(&twice, "true")).await.unwrap_err().to_string();
        assert!(error.contains("another mount has the same path"), "{error}");
        assert!(runtime.list().is_empty());
    });
}
