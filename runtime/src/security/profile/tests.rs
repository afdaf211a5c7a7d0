//! Compiles profiles and runs the filters in a small interpreter.

use proptest::prelude::*;

use super::super::seccomp::tests::{Call, run};
use super::*;

const DENIED: u32 = ERRNO | 1;
const NO_SUCH_CALL: u32 = ERRNO | ENOSYS;

fn compiled(profile: &str) -> Vec<FilterInstruction> {
    compile(profile, CapabilitySet::default(), "6.1.0").unwrap()
}

fn result(program: &[FilterInstruction], name: &str, arguments: &[u64]) -> u32 {
    run(program, &Call::native(call_numbers()[name], arguments))
}

#[test]
fn seccomp_profile_decides_the_action_for_each_system_call() {
    let program = compiled(
        r#"{"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": 7, "syscalls": [
            {"names": ["read", "write", "no_such_call"], "action": "SCMP_ACT_ALLOW", "args": null, "comment": ""},
            {"name": "keyctl", "action": "SCMP_ACT_ERRNO", "errnoRet": 5},
            {"names": ["reboot"], "action": "SCMP_ACT_KILL_PROCESS"},
            {"names": ["bpf"], "action": "SCMP_ACT_LOG"}]}"#,
    );
    let cases = [
        ("read", ALLOW),
        ("keyctl", ERRNO | 5),
        ("reboot", 0x8000_0000),
        ("bpf", LOG),
        ("mount", ERRNO | 7),
        ("openat2", NO_SUCH_CALL),
    ];
    for (name, expected) in cases {
        assert_eq!(result(&program, name, &[]), expected, "{name}");
    }
}

#[test]
fn permissive_profile_allows_newer_system_calls() {
    let program = compiled(
        r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["chmod", "fchmodat"], "action": "SCMP_ACT_ERRNO"}]}"#,
    );
    assert_eq!(result(&program, "fchmodat", &[]), DENIED);
    assert_eq!(result(&program, "read", &[]), ALLOW);
    assert_eq!(result(&program, "openat2", &[]), ALLOW);
}

#[test]
fn seccomp_rule_can_depend_on_capabilities_architecture_and_kernel() {
    let rule = |name: &str, scope: &str| format!(r#"{{"names": ["{name}"], "action": "SCMP_ACT_ALLOW", {scope}}}"#);
    let rules = [
        rule("mount", r#""includes": {"caps": ["CAP_SYS_ADMIN"]}"#),
        rule("chroot", r#""includes": {"caps": ["CAP_SYS_CHROOT"], "arches": ["amd64", "arm64"]}"#),
        rule("bpf", r#""excludes": {"caps": ["CAP_SYS_CHROOT"]}, "includes": {}"#),
        rule("ptrace", r#""includes": {"minKernel": "4.8"}"#),
        rule("openat2", r#""includes": {"minKernel": "99.1"}"#),
        rule("mseal", r#""includes": {"arches": ["s390x"]}"#),
        rule("futex_waitv", r#""excludes": {"arches": ["s390x"]}"#),
    ];
    let profile = format!(r#"{{"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [{}]}}"#, rules.join(","));
    let plain = compiled(&profile);
    let cases = [
        ("mount", DENIED),
        ("chroot", ALLOW),
        ("bpf", DENIED),
        ("ptrace", ALLOW),
        ("openat2", DENIED),
        ("mseal", NO_SUCH_CALL),
        ("futex_waitv", ALLOW),
    ];
    for (name, expected) in cases {
        assert_eq!(result(&plain, name, &[]), expected, "{name}");
    }
    assert_eq!(result(&compile(&profile, CapabilitySet::ALL, "6.1").unwrap(), "mount", &[]), ALLOW);
}

#[test]
fn first_matching_seccomp_rule_wins() {
    let profile = |more: &str| {
        format!(
            r#"{{"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [
            {{"names": ["socket"], "action": "SCMP_ACT_ERRNO", "errnoRet": 9, "args": [{{"index": 0, "value": 38, "op": "SCMP_CMP_EQ"}}]}},
            {{"names": ["socket"], "action": "SCMP_ACT_ALLOW", "args": [
                {{"index": 0, "value": 2, "op": "SCMP_CMP_GE"}}, {{"index": 1, "value": 15, "valueTwo": 1, "op": "SCMP_CMP_MASKED_EQ"}}]}}
            {more}]}}"#
        )
    };
    let program = compiled(&profile(""));
    for (arguments, expected) in [([38, 1], ERRNO | 9), ([2, 0x81], ALLOW), ([1, 1], DENIED), ([2, 2], DENIED)] {
        assert_eq!(result(&program, "socket", &arguments), expected, "{arguments:?}");
    }
    let unconditional = compiled(&profile(r#", {"names": ["socket"], "action": "SCMP_ACT_ALLOW"}"#));
    assert_eq!(result(&unconditional, "socket", &[38, 1]), ALLOW);
}

#[test]
fn seccomp_conditions_on_the_same_argument_are_alternatives() {
    let program = compiled(
        r#"{"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [{"names": ["personality"], "action": "SCMP_ACT_ALLOW", "args": [
            {"index": 0, "value": 0, "op": "SCMP_CMP_EQ"}, {"index": 0, "value": 8, "op": "SCMP_CMP_EQ"}]}]}"#,
    );
    for (value, expected) in [(0, ALLOW), (8, ALLOW), (9, DENIED), (1 << 32, DENIED)] {
        assert_eq!(result(&program, "personality", &[value]), expected, "{value}");
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn seccomp_profile_must_explicitly_enable_32_bit_system_calls() {
    let rules = r#""syscalls": [{"names": ["read", "socketcall"], "action": "SCMP_ACT_ALLOW"}]"#;
    let with = |more: &str| compiled(&format!(r#"{{"defaultAction": "SCMP_ACT_ERRNO", {more} {rules}}}"#));
    let call = Call { architecture: compat::ARCHITECTURE, number: 102, arguments: [0; 6] };
    let map =
        r#""archMap": [{"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86", "SCMP_ARCH_X32"]}],"#;
    assert_eq!(run(&with(map), &call), ALLOW);
    assert_eq!(run(&with(r#""architectures": ["SCMP_ARCH_X86"],"#), &call), ALLOW);
    assert_eq!(run(&with(""), &call), NO_SUCH_CALL);
    assert_eq!(run(&with(map), &Call { number: 101, ..call }), DENIED);
}

#[test]
fn invalid_seccomp_profile_is_refused_with_a_reason() {
    let rule = |rule: &str| format!(r#"{{"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [{rule}]}}"#);
    let cases = [
        ("{".to_owned(), "not valid"),
        ("{}".to_owned(), "no defaultAction"),
        (r#"{"defaultAction": "SCMP_ACT_FLY"}"#.to_owned(), "unknown action \"SCMP_ACT_FLY\""),
        (r#"{"defaultAction": "SCMP_ACT_ALLOW", "listenerPath": "/run/x"}"#.to_owned(), "listener"),
        (
            r#"{"defaultAction": "SCMP_ACT_ALLOW", "architectures": ["a"], "archMap": [{"architecture": "a"}]}"#
                .to_owned(),
            "both",
        ),
        (rule(r#"{"names": ["read"]}"#), "unknown action"),
        (rule(r#"{"names": ["read"], "action": "SCMP_ACT_NOTIFY"}"#), "not supported"),
        (
            rule(r#"{"names": ["read"], "action": "SCMP_ACT_ALLOW", "args": [{"index": 6, "op": "SCMP_CMP_EQ"}]}"#),
            "argument 6",
        ),
        (
            rule(r#"{"names": ["read"], "action": "SCMP_ACT_ALLOW", "args": [{"index": 0, "op": "LIKE"}]}"#),
            "comparison",
        ),
    ];
    for (profile, expected) in cases {
        let error = compile(&profile, CapabilitySet::default(), "6.1").unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let argument = |value| {
        format!(
            r#"{{"names": ["read"], "action": "SCMP_ACT_ALLOW", "args": [{{"value": {value}, "op": "SCMP_CMP_EQ"}}]}}"#
        )
    };
    let many: Vec<String> = (0..2_000).map(argument).collect();
    assert!(compile(&rule(&many.join(",")), CapabilitySet::default(), "6.1").unwrap_err().to_string().contains("4096"));
}

#[test]
fn encoded_filter_is_decoded_correctly() {
    let program = compiled(
        r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["bpf"], "action": "SCMP_ACT_ERRNO"}]}"#,
    );
    let text = serde_json::to_string(&program).unwrap();
    assert_eq!(serde_json::from_str::<Vec<FilterInstruction>>(&text).unwrap(), program);
}

fn holds(op: &str, argument: u64, value: u64, value_two: u64) -> bool {
    match op {
        "SCMP_CMP_EQ" => argument == value,
        "SCMP_CMP_NE" => argument != value,
        "SCMP_CMP_GE" => argument >= value,
        "SCMP_CMP_GT" => argument > value,
        "SCMP_CMP_LE" => argument <= value,
        "SCMP_CMP_LT" => argument < value,
        _ => argument & value == value_two,
    }
}

/// Returns random numbers. Many of these numbers are edge cases, for example numbers that differ
/// only in their upper 32 bits.
fn number() -> impl Strategy<Value = u64> {
    let edges = [0, 1, u64::from(u32::MAX), 1 << 32, (1 << 32) + 1, u64::MAX - 1, u64::MAX];
    prop_oneof![prop::sample::select(edges.to_vec()), any::<u64>()]
}

proptest! {
    #[test]
    fn seccomp_conditions_compare_all_64_bits_of_the_argument(
        op in prop::sample::select(vec!["EQ", "NE", "GE", "GT", "LE", "LT", "MASKED_EQ"]),
        (argument, value, value_two) in (number(), number(), number()),
        index in 0..6_usize,
    ) {
        let op = format!("SCMP_CMP_{op}");
        let program = compiled(&format!(
            r#"{{"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [{{"names": ["read"], "action": "SCMP_ACT_ALLOW",
                "args": [{{"index": {index}, "value": {value}, "valueTwo": {value_two}, "op": "{op}"}}]}}]}}"#
        ));
        let mut arguments = [0; 6];
        arguments[index] = argument;
        let expected = if holds(&op, argument, value, value_two) { ALLOW } else { DENIED };
        prop_assert_eq!(result(&program, "read", &arguments), expected);
    }

    #[test]
    fn profile_compiler_does_not_panic_on_random_text(text in ".{0,60}") {
        let _ = compile(&text, CapabilitySet::default(), &text);
    }
}
