//! Tests containers that share namespaces with the machine or with other containers.

use std::assert_matches;

use skep_runtime::container::{NamespaceMode, Namespaces, NetworkMode};
use skep_runtime::{ContainerSpec, RuntimeError};

use crate::Test;
use crate::support::{id, printed, run, shell, spec, wait_for, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("container_without_network_has_a_loopback_interface", container_without_network_has_a_loopback_interface),
    ("container_can_use_the_network_of_the_machine", container_can_use_the_network_of_the_machine),
    ("containers_can_share_a_network_namespace", containers_can_share_a_network_namespace),
    ("no_processes_remain_after_a_container_ends", no_processes_remain_after_a_container_ends),
    ("containers_can_share_a_pid_namespace", containers_can_share_a_pid_namespace),
    (
        "shared_pid_namespace_does_not_expose_runtime_descriptors",
        shared_pid_namespace_does_not_expose_runtime_descriptors,
    ),
    ("containers_can_share_an_ipc_namespace", containers_can_share_an_ipc_namespace),
    ("container_can_have_the_hostname_of_the_machine", container_can_have_the_hostname_of_the_machine),
    (
        "container_cannot_share_a_namespace_of_an_ended_container",
        container_cannot_share_a_namespace_of_an_ended_container,
    ),
];

fn with_namespaces(namespaces: Namespaces, script: &str) -> ContainerSpec {
    ContainerSpec { namespaces, ..shell(script) }
}

fn link(pid: &str, kind: &str) -> String {
    std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap().to_string_lossy().into_owned()
}

/// Returns the number of processes whose command line contains this text.
fn processes(text: &str) -> usize {
    let lines = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .map(|e| std::fs::read(e.path().join("cmdline")).unwrap_or_default());
    lines.filter(|line| String::from_utf8_lossy(line).replace('\0', " ").contains(text)).count()
}

fn container_without_network_has_a_loopback_interface() {
    with_env(async |env| {
        let none = Namespaces { network: NetworkMode::None, ..Namespaces::default() };
        let script = "busybox ping -c 1 -W 30 127.0.0.1 > /dev/null && echo up; ls /sys/class/net";
        assert_eq!(run(&env.open().await, "a", with_namespaces(none, script)).await.1, "up\nlo\n");
    });
}

fn container_can_use_the_network_of_the_machine() {
    with_env(async |env| {
        let runtime = env.open().await;
        let host = || Namespaces { network: NetworkMode::Host, ..Namespaces::default() };
        let files = ["ip_unprivileged_port_start", "ping_group_range", "ip_forward"];
        let settings = || files.map(|name| std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).unwrap());
        let before = settings();
        let spec = ContainerSpec {
            cap_add: vec!["NET_ADMIN".to_owned()],
            hosts: vec!["10.9.9.9 db".to_owned()],
            ..with_namespaces(host(), "readlink /proc/self/ns/net; hostname; cat /etc/hosts")
        };
        let (_, output) = run(&runtime, "a", spec).await;
        let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
        assert_eq!(output, format!("{}\n{name}{}\n10.9.9.9 db\n", link("self", "net"), hosts.trim_end()));
        assert_eq!(settings(), before, "the settings of the machine stay");
        let sysctls = [("net.ipv4.ip_forward".to_owned(), "1".to_owned())].into();
        let error =
            runtime.create(id("b"), ContainerSpec { sysctls, ..with_namespaces(host(), "true") }).await.unwrap_err();
        assert!(error.to_string().contains("uses the network of the machine"), "{error}");
    });
}

fn containers_can_share_a_network_namespace() {
    with_env(async |env| {
        let runtime = env.open().await;
        let first = ContainerSpec {
            hostname: Some("first".to_owned()),
            ..shell("echo 10.1.1.1 late >> /etc/hosts; echo ready; sleep 1000")
        };
        let none = Namespaces { network: NetworkMode::None, ..Namespaces::default() };
        runtime.create(id("a"), ContainerSpec { namespaces: none, ..first }).await.unwrap();
        let pid = runtime.start(&id("a")).await.unwrap().pid.unwrap().to_string();
        printed(&runtime, "a", "ready").await;
        let shared = Namespaces { network: NetworkMode::Container(id("a")), ..Namespaces::default() };
        let script = "readlink /proc/self/ns/net; hostname; grep -c late /etc/hosts; cat /proc/sys/net/ipv4/ip_unprivileged_port_start";
        let (_, output) = run(&runtime, "b", with_namespaces(shared.clone(), script)).await;
        assert_eq!(output, format!("{}\nfirst\n1\n0\n", link(&pid, "net")));
        // A shared network namespace still exists after the container that created it has ended.
        runtime
            .create(id("c"), with_namespaces(shared, "busybox ping -c 1 -W 30 127.0.0.1 > /dev/null && echo up"))
            .await
            .unwrap();
        runtime.remove(&id("a")).await.unwrap();
        runtime.start(&id("c")).await.unwrap();
        assert_eq!(runtime.wait(&id("c")).await.unwrap().code, 0);
    });
}

fn no_processes_remain_after_a_container_ends() {
    with_env(async |env| {
        let runtime = env.open().await;
        let host = Namespaces { pid: NamespaceMode::Host, ..Namespaces::default() };
        let name = format!("10{}", std::process::id());
        let script = format!("test $$ != 1 && echo shared; (busybox setsid sleep {name} &); sleep {name} & exit 3");
        for (container, user) in [("a", None), ("b", Some("app".to_owned()))] {
            let spec = ContainerSpec { user, ..with_namespaces(host.clone(), &script) };
            let (exit, output) = run(&runtime, container, spec).await;
            assert_eq!((exit.code, output.as_str()), (3, "shared\n"));
            wait_for("the end of the other processes", || processes(&format!("sleep {name}")) == 0);
        }
        // The removal of a running container also ends all its processes.
        runtime.create(id("c"), with_namespaces(host, &format!("sleep {name} & sleep {name}"))).await.unwrap();
        runtime.start(&id("c")).await.unwrap();
        wait_for("both processes", || processes(&format!("sleep {name}")) >= 2);
        runtime.remove(&id("c")).await.unwrap();
        wait_for("the end of both processes", || processes(&format!("sleep {name}")) == 0);
    });
}

fn containers_can_share_a_pid_namespace() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), spec(&["sleep", "1000"])).await.unwrap();
        runtime.start(&id("a")).await.unwrap();
        let shared = || Namespaces { pid: NamespaceMode::Container(id("a")), ..Namespaces::default() };
        let script =
            "cat /proc/1/cmdline | busybox tr '\\0' ' '; echo; test $$ != 1 && echo other; sleep 1000 & exit 4";
        let (exit, output) =
            run(&runtime, "b", ContainerSpec { init: true, ..with_namespaces(shared(), script) }).await;
        assert_eq!((exit.code, output.as_str()), (4, "sleep 1000 \nother\n"));
        assert!(runtime.inspect(&id("a")).unwrap().pid.is_some(), "the first container still runs");
        runtime.create(id("c"), with_namespaces(shared(), "sleep 1000")).await.unwrap();
        runtime.start(&id("c")).await.unwrap();
        runtime.remove(&id("a")).await.unwrap();
        assert_eq!(runtime.wait(&id("c")).await.unwrap().code, 137, "its process ids no longer exist");
    });
}

/// The second container is created but not started, so its init process still holds descriptors
/// from the runtime. The first container must not be able to access these descriptors. *Source:*
/// CVE-2016-9962.
fn shared_pid_namespace_does_not_expose_runtime_descriptors() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "echo ready; until test -e /tmp/go; do sleep 0.02; done; \
                      for p in $(grep -l skep:init /proc/[0-9]*/comm | grep -o '[0-9]*'); do \
                      echo found; for f in root cwd exe fd/0 fd/1 fd/3; do readlink /proc/$p/$f; done; done";
        let shared = Namespaces { pid: NamespaceMode::Container(id("a")), ..Namespaces::default() };
        let dir = env.path().join("tmp");
        std::fs::create_dir(&dir).unwrap();
        let spec = ContainerSpec { mounts: vec![crate::mounts::bind(&dir, "/tmp")], ..shell(script) };
        runtime.create(id("a"), spec).await.unwrap();
        runtime.start(&id("a")).await.unwrap();
        printed(&runtime, "a", "ready").await;
        runtime.create(id("b"), with_namespaces(shared, "true")).await.unwrap();
        std::fs::write(dir.join("go"), "").unwrap();
        runtime.wait(&id("a")).await.unwrap();
        assert_eq!(crate::support::output(&runtime, "a").await, "ready\nfound\n");
    });
}

fn containers_can_share_an_ipc_namespace() {
    with_env(async |env| {
        let runtime = env.open().await;
        let first = ContainerSpec { shm_bytes: 1 << 20, ..shell("echo text > /dev/shm/file; echo ready; sleep 1000") };
        runtime.create(id("a"), first).await.unwrap();
        let pid = runtime.start(&id("a")).await.unwrap().pid.unwrap().to_string();
        printed(&runtime, "a", "ready").await;
        let shared = Namespaces { ipc: NamespaceMode::Container(id("a")), ..Namespaces::default() };
        let script =
            "cat /dev/shm/file; readlink /proc/self/ns/ipc; busybox df -k /dev/shm | busybox awk 'END {print $2}'";
        let (_, output) = run(&runtime, "b", with_namespaces(shared, script)).await;
        assert_eq!(output, format!("text\n{}\n1024\n", link(&pid, "ipc")));
        let name = format!("skep-{}", std::process::id());
        let host = Namespaces { ipc: NamespaceMode::Host, ..Namespaces::default() };
        let file = std::path::Path::new("/dev/shm").join(&name);
        std::fs::write(&file, "machine\n").unwrap();
        let (_, output) =
            run(&runtime, "c", with_namespaces(host, &format!("cat /dev/shm/{name}; readlink /proc/self/ns/ipc")))
                .await;
        std::fs::remove_file(&file).unwrap();
        assert_eq!(output, format!("machine\n{}\n", link("self", "ipc")));
    });
}

fn container_can_have_the_hostname_of_the_machine() {
    with_env(async |env| {
        let runtime = env.open().await;
        let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
        let host = Namespaces { uts: NamespaceMode::Host, cgroup: NamespaceMode::Host, ..Namespaces::default() };
        let script = "hostname; cat /etc/hostname; echo $HOSTNAME; grep -c '/a$' /proc/self/cgroup";
        let (_, output) = run(&runtime, "a", with_namespaces(host.clone(), script)).await;
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap().lines().count();
        assert_eq!(output, format!("{name}{name}{name}{groups}\n"));
        assert_eq!(std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap(), name);
        for spec in [
            ContainerSpec { hostname: Some("own".to_owned()), ..with_namespaces(host.clone(), "true") },
            ContainerSpec { domainname: "own".to_owned(), ..with_namespaces(host, "true") },
        ] {
            assert_matches!(runtime.create(id("b"), spec).await, Err(RuntimeError::Option(_)));
        }
    });
}

fn container_cannot_share_a_namespace_of_an_ended_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), spec(&["true"])).await.unwrap();
        runtime.start(&id("a")).await.unwrap();
        runtime.wait(&id("a")).await.unwrap();
        let shared = |name| Namespaces { network: NetworkMode::Container(id(name)), ..Namespaces::default() };
        for name in ["a", "b", "ghost"] {
            let error = runtime.create(id("b"), with_namespaces(shared(name), "true")).await.unwrap_err().to_string();
            assert_eq!(error, format!("share the network namespace of container {name}: this container does not run"));
        }
        let uts = Namespaces { uts: NamespaceMode::Container(id("a")), ..Namespaces::default() };
        assert!(runtime.create(id("b"), with_namespaces(uts, "true")).await.is_err());
    });
}
