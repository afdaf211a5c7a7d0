//! Tests the product in a virtual machine that has cgroup v2 but not v1. Current distributions have
//! only v2, but the machines of developers and of CI may still have v1.
//!
//! An emulator boots the kernel of a distribution. `prepare` downloads the emulator and the kernel.
//! [`archive`] creates the first root filesystem: busybox, the kernel modules ([`modules`]), the
//! program under test, and a shell script with tests (`guest/`). The machine prints a line for each
//! test and switches itself off. [`machine`] reads these lines, and kills the emulator if the
//! machine makes no progress for too long.
//!
//! These tests cannot measure speed, because emulated processors are five to ten times slower.

mod archive;
mod arm64;
mod files;
mod machine;
mod modules;
mod reboot;
mod soak;
mod systemd;

use files::VmFiles;
use machine::{Guest, Transcript};

/// Tests that need working cgroup controllers. Their results must appear in the output, which
/// proves that they were not skipped.
const CGROUP_TESTS: [&str; 7] = [
    "program_is_killed_if_it_exceeds_the_memory_limit",
    "program_cannot_fork_if_the_process_limit_is_reached",
    "cpu_limit_is_written_to_the_cgroup",
    "program_runs_in_the_cgroups_of_its_container",
    "container_cannot_open_devices_of_the_machine",
    "ebpf_program_denies_access_to_devices",
    "exec_works_if_the_container_has_created_cgroups",
];

/// The tests of the whole product, in order. Later tests use the results of earlier tests.
const PRODUCT: &str = concat!(include_str!("guest/lib"), include_str!("guest/product"));

/// The tests of two nodes with their networks.
const NETWORKS: &str = concat!(include_str!("guest/lib"), include_str!("guest/networks"));

/// Panics if a test failed, if the virtual machine lacked a cgroup controller, or if the script did
/// not reach its end.
fn assert_all_passed(transcript: &Transcript) {
    let status_messages: Vec<&str> = transcript.status_messages().collect();
    let [up, done] = status_messages[..] else {
        panic!("the machine did not print its start and its end: {transcript}")
    };
    assert!(up.starts_with("up ") && done.starts_with("done "), "{transcript}");
    assert!(["cpu", "memory", "pids"].iter().all(|c| up.split(' ').any(|word| word == *c)), "{transcript}");
    let results = transcript.results();
    let failed: Vec<&str> = results.iter().filter(|(_, holds)| !holds).map(|(name, _)| *name).collect();
    assert!(failed.is_empty(), "failed: {failed:?}{transcript}");
    println!("{up}; {} tests passed; {done}", results.len());
}

/// The short run: the container tests that depend on the version of cgroups, and the first tests of
/// the product.
#[test]
fn limits_and_a_service_work_on_cgroup_v2() {
    let Some(files) = VmFiles::find() else { return };
    let (containers, skep, hello) = (files::container_tests(), files::skep(), files::hello());
    let (names, last) = ([&CGROUP_TESTS[..], &["pause", "usage"]].concat().join(" "), "published_port_serves_a_page");
    let script = format!(
        "for name in {names}; do SKEP_TEST_EMULATED=1 containers $name </dev/null 2>&1; done\n\
         export SKEP_TEST_HELLO=/bin/hello\n\
         last_test={last}\n{PRODUCT}"
    );
    let programs = &[("containers", containers.as_path()), ("skep", &*skep), ("hello", &*hello)];
    let transcript = machine::run(&files, &Guest { name: "short", programs, script: &script, disk: None });
    assert_all_passed(&transcript);
    let results = transcript.results();
    assert!(CGROUP_TESTS.iter().chain([&last]).all(|name| results.contains(&(name, true))), "{transcript}");
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn container_tests_pass_on_cgroup_v2() {
    let Some(files) = VmFiles::find() else { return };
    let program = files::container_tests();
    let guest = Guest {
        name: "containers",
        programs: &[("containers", &program)],
        script: include_str!("guest/containers"),
        disk: None,
    };
    let transcript = machine::run(&files, &guest);
    assert_all_passed(&transcript);
    let results = transcript.results();
    assert!(CGROUP_TESTS.iter().all(|name| results.contains(&(name, true))), "{transcript}");
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn product_tests_pass_on_cgroup_v2() {
    let Some(files) = VmFiles::find() else { return };
    let skep = files::skep();
    let script = [PRODUCT, include_str!("guest/nested")].concat();
    let guest = Guest { name: "product", programs: &[("skep", &*skep)], script: &script, disk: None };
    assert_all_passed(&machine::run(&files, &guest));
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn build_dies_before_a_database_on_one_gigabyte() {
    let Some(files) = VmFiles::find() else { return };
    let (skep, script) = (files::skep(), concat!(include_str!("guest/lib"), include_str!("guest/memory")));
    let guest = Guest { name: "memory", programs: &[("skep", &*skep)], script, disk: None };
    assert_all_passed(&machine::run(&files, &guest));
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn web_workers_die_before_a_database_and_the_node() {
    let Some(files) = VmFiles::find() else { return };
    let (skep, script) = (files::skep(), concat!(include_str!("guest/lib"), include_str!("guest/leak")));
    let guest = Guest { name: "leak", programs: &[("skep", &*skep)], script, disk: None };
    assert_all_passed(&machine::run(&files, &guest));
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn networks_work_with_wireguard_and_without_ipvs() {
    let Some(files) = VmFiles::find() else { return };
    let skep = files::skep();
    let guest = Guest { name: "networks", programs: &[("skep", &*skep)], script: NETWORKS, disk: None };
    assert_all_passed(&machine::run(&files, &guest));
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn networks_work_with_firewalld() {
    let Some(files) = VmFiles::find() else { return };
    let Some(disk) = files.disk("firewalld") else { return };
    let (skep, script) = (files::skep(), [NETWORKS, include_str!("guest/firewalld")].concat());
    let guest = Guest { name: "firewalld", programs: &[("skep", &*skep)], script: &script, disk: Some(&disk) };
    assert_all_passed(&machine::run(&files, &guest));
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn real_programs_run_confined() {
    let Some(files) = VmFiles::find() else { return };
    let Some(disk) = files.disk("confined") else { return };
    let (skep, script) = (files::skep(), concat!(include_str!("guest/lib"), include_str!("guest/confined")));
    let guest = Guest { name: "confined", programs: &[("skep", &*skep)], script, disk: Some(&disk) };
    assert_all_passed(&machine::run(&files, &guest));
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn processes_reach_each_other_where_apparmor_stacks_profiles() {
    let Some(files) = VmFiles::find_stacking() else { return };
    let (skep, script) = (files::skep(), concat!(include_str!("guest/lib"), include_str!("guest/stacking")));
    let guest = Guest { name: "stacking", programs: &[("skep", &*skep)], script, disk: None };
    assert_all_passed(&machine::run(&files, &guest));
}
