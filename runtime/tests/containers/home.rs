//! Tests containers with a `home` directory, which keeps their files after the container is
//! removed.

use skep_runtime::ContainerSpec;
use skep_runtime::container::{JsonAttributes, LogExtras};
use skep_runtime::logs::LogQuery;

use crate::Test;
use crate::support::{id, lines, output, run, shell, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("new_container_reuses_the_files_in_its_home_directory", new_container_reuses_the_files_in_its_home_directory),
    (
        "two_containers_cannot_use_a_home_directory_at_the_same_time",
        two_containers_cannot_use_a_home_directory_at_the_same_time,
    ),
    ("restarted_daemon_reads_the_log_in_the_home_directory", restarted_daemon_reads_the_log_in_the_home_directory),
    ("json_log_stays_as_long_as_the_home_directory", json_log_stays_as_long_as_the_home_directory),
];

fn new_container_reuses_the_files_in_its_home_directory() {
    with_env(async |env| {
        let runtime = env.open().await;
        let home = env.path().join("homes/web");
        let with = |script: &str| ContainerSpec { home: Some(home.clone()), ..shell(script) };
        let script =
            "echo first >> /file; busybox chmod 700 /; busybox rm /etc/noexec; busybox mv /tmp /moved; sync; echo one";
        let (exit, _) = run(&runtime, "a", with(script)).await;
        assert_eq!(exit.code, 0);
        // The overlay must not be mounted with `volatile`. That option creates the `incompat`
        // directory, which prevents the kernel from mounting the overlay again after a crash.
        assert!(!home.join("work/work/incompat").exists() && home.join("work/work").exists());
        runtime.remove(&id("a")).await.unwrap();
        assert!(home.join("upper/file").exists());
        assert!(!env.config.data_dir.join("containers/a").exists());
        for round in 0..5 {
            let (_, text) =
                run(&runtime, "b", with("cat /file; stat -c %a / /moved; ls /tmp /etc/noexec; echo two")).await;
            assert!(text.starts_with(if round == 0 { "one\nfirst\n700\n" } else { "one\n" }), "{text}");
            assert_eq!(text.matches("No such file").count(), 2 * (round + 1), "{text}");
            // Start the next container immediately, while the kernel is still unmounting the files
            // of the removed container.
            runtime.remove(&id("b")).await.unwrap();
        }
        let plain = run(&runtime, "c", shell("ls /file /etc/noexec")).await.1;
        assert!(plain.contains("/etc/noexec\n") && plain.contains("/file: No such file"), "{plain}");
    });
}

fn two_containers_cannot_use_a_home_directory_at_the_same_time() {
    with_env(async |env| {
        let runtime = env.open().await;
        let home = env.path().join("home");
        let with = |script: &str| ContainerSpec { home: Some(home.clone()), ..shell(script) };
        runtime.create(id("a"), with("sleep 1000")).await.unwrap();
        let error = runtime.create(id("b"), with("true")).await.unwrap_err().to_string();
        assert!(error.contains("another container uses it"), "{error}");
        assert!(home.join("upper").exists());
        runtime.remove(&id("a")).await.unwrap();
        assert_eq!(run(&runtime, "b", with("exit 3")).await.0.code, 3);
        // The home directory can be used again when the program has ended, even if container `b`
        // still exists.
        assert_eq!(run(&runtime, "c", with("exit 4")).await.0.code, 4);
    });
}

fn restarted_daemon_reads_the_log_in_the_home_directory() {
    with_env(async |env| {
        let home = Some(env.path().join("home"));
        run(&env.open().await, "a", ContainerSpec { home: home.clone(), ..shell("echo kept") }).await;
        let next = env.open().await;
        assert_eq!(output(&next, "a").await, "kept\n");
        next.remove(&id("a")).await.unwrap();
        next.create(id("a"), ContainerSpec { home, ..shell("true") }).await.unwrap();
        assert_eq!(lines(&next, "a", LogQuery::default()).await.len(), 1);
    });
}

fn json_log_stays_as_long_as_the_home_directory() {
    with_env(async |env| {
        let (home, dir) = (env.config.data_dir.join("homes/a"), env.config.data_dir.join("containers/a"));
        let log_extras = LogExtras { json: Some(JsonAttributes::default()), ..LogExtras::default() };
        let spec = ContainerSpec { home: Some(home.clone()), log_extras, ..shell("echo run") };
        for expected in ["run\n", "run\nrun\n"] {
            let runtime = env.open().await;
            assert_eq!(run(&runtime, "a", spec.clone()).await.1, expected);
            runtime.remove(&id("a")).await.unwrap();
            runtime.purge_unused().await.unwrap();
        }
        assert_eq!(std::fs::read_to_string(dir.join("a-json.log")).unwrap().lines().count(), 2);
        std::fs::remove_dir_all(home.parent().unwrap()).unwrap();
        env.open().await;
        assert!(!dir.exists());
    });
}
