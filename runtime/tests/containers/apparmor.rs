//! Tests AppArmor profiles. If the kernel has no AppArmor, the test checks that a container with a
//! profile is refused. The kernel in `tests/vm` has AppArmor.

use std::fs;
use std::path::Path;

use skep_runtime::ContainerSpec;
use skep_runtime::container::ExecSpec;

use crate::Test;
use crate::streams::{OUTPUT, read_all};
use crate::support::{id, run, spec, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("apparmor_profile_is_applied_or_refused", apparmor_profile_is_applied_or_refused),
    ("default_apparmor_profile_protects_the_kernel", default_apparmor_profile_protects_the_kernel),
];

/// The kernel directory for loading and removing profiles.
const CONTROL: &str = "/sys/kernel/security/apparmor";

/// A command that prints the AppArmor profile under which it runs.
const SHOW: [&str; 2] = ["cat", "/proc/self/attr/current"];

/// Returns a compiled AppArmor profile, so that the test needs no `apparmor_parser`. The profile is
/// in complain mode and has no rules, so it allows everything. *Source:*
/// `security/apparmor/policy_unpack.c` in Linux.
fn compiled_profile(name: &str) -> Vec<u8> {
    let text = |kind: u8, text: &str| {
        [&[kind][..], &u16::try_from(text.len() + 1).unwrap().to_le_bytes(), text.as_bytes(), &[0]].concat()
    };
    let number = |value: u32| [&[2][..], &value.to_le_bytes()].concat();
    let structure = |name: &str, content: Vec<u8>| [text(4, name), vec![7], content, vec![8]].concat();
    // Set three flags: subprofile ("hat") off, complain mode on, and audit off.
    let flags = structure("flags", [0, 1, 0].map(number).concat());
    let capabilities = [0; 4].map(number).concat();
    [text(4, "version"), number(5), structure("profile", [text(5, name), flags, capabilities].concat())].concat()
}

fn apparmor_profile_is_applied_or_refused() {
    with_env(async |env| {
        let runtime = env.open().await;
        let name = env.config.cgroup_parent.clone();
        let confined = |command: &[&str]| ContainerSpec { apparmor: name.clone(), ..spec(command) };
        let unconfined = ContainerSpec { apparmor: "unconfined".to_owned(), ..spec(&["true"]) };
        assert_eq!(run(&runtime, "unconfined", unconfined).await.0.code, 0);
        let refusal = runtime.create(id("missing"), confined(&SHOW)).await.unwrap_err().to_string();
        if !Path::new(CONTROL).exists() {
            assert!(std::env::var_os("SKEP_REQUIRE_APPARMOR").is_none(), "this test needs AppArmor");
            assert!(refusal.contains("use the AppArmor profile"), "{refusal}");
            return;
        }
        assert!(refusal.contains("load it with apparmor_parser"), "{refusal}");
        fs::write(format!("{CONTROL}/.replace"), compiled_profile(&name)).unwrap();
        let expected = format!("{name} (complain)\n");
        assert_eq!(run(&runtime, "plain", confined(&SHOW)).await.1, expected);
        let user = Some("app".to_owned());
        let restricted = ContainerSpec { user, init: true, no_new_privileges: true, ..confined(&SHOW) };
        assert_eq!(run(&runtime, "restricted", restricted).await.1, expected);
        runtime.create(id("entered"), confined(&["sleep", "1000"])).await.unwrap();
        runtime.start(&id("entered")).await.unwrap();
        let show = ExecSpec { command: SHOW.map(str::to_owned).to_vec(), ..ExecSpec::default() };
        let mut exec = runtime.exec(&id("entered"), show, OUTPUT).await.unwrap();
        assert_eq!(read_all(exec.streams.stdout.take()).await, expected);
        fs::write(format!("{CONTROL}/.remove"), &name).unwrap();
    });
}

/// If the machine does not have the default profile, the test only checks that containers still
/// run.
fn default_apparmor_profile_protects_the_kernel() {
    with_env(async |env| {
        let runtime = env.open().await;
        // Without AppArmor, all three commands in this script succeed.
        let script =
            "echo 1 > /proc/sys/kernel/domainname; echo $?; mount -t tmpfs x /tmp; echo $?; kill -0 1; echo $?";
        let script = format!("({script}) 2>/dev/null");
        let cap_add = vec!["SYS_ADMIN".to_owned()];
        let open = ContainerSpec { cap_add, show_system_paths: true, init: true, ..spec(&["sh", "-c", &script]) };
        let unconfined = ContainerSpec { apparmor: "unconfined".to_owned(), ..open.clone() };
        if runtime.security_module() != Some("apparmor") {
            assert!(std::env::var_os("SKEP_REQUIRE_APPARMOR_PARSER").is_none(), "{:?}", runtime.warnings());
            assert_eq!(run(&runtime, "plain", spec(&["true"])).await.0.code, 0);
            assert!(runtime.security_warning().is_some() || !Path::new(CONTROL).exists());
            return;
        }
        assert_eq!(run(&runtime, "unconfined", unconfined).await.1, "0\n0\n0\n");
        let allowed: Vec<bool> = run(&runtime, "open", open).await.1.lines().map(|code| code == "0").collect();
        assert_eq!(allowed, [false, false, true]);
        assert_eq!(run(&runtime, "plain", spec(&SHOW)).await.1, "skep-default (enforce)\n");
        let privileged = ContainerSpec { privileged: true, ..spec(&SHOW) };
        assert_eq!(run(&runtime, "privileged", privileged).await.1, "unconfined\n");
    });
}
