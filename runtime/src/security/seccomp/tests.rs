//! Runs the filters in a small interpreter, so that the tests check the resulting actions and not
//! the instructions.

use proptest::prelude::*;

use super::*;

/// A system call as the filter sees it.
#[derive(Clone, Copy)]
pub(in crate::security) struct Call {
    pub(in crate::security) architecture: u32,
    pub(in crate::security) number: u32,
    pub(in crate::security) arguments: [u64; 6],
}

impl Call {
    pub(in crate::security) fn native(number: u32, arguments: &[u64]) -> Self {
        let mut all = [0; 6];
        all[..arguments.len()].copy_from_slice(arguments);
        Self { architecture: ARCHITECTURE, number, arguments: all }
    }

    /// Returns the 32 bits at this offset in `struct seccomp_data`.
    fn word(&self, offset: u32) -> u32 {
        match offset {
            AT_NUMBER => self.number,
            AT_ARCHITECTURE => self.architecture,
            _ => {
                let at = usize::try_from(offset - AT_ARGUMENT).unwrap();
                u32::try_from(self.arguments[at / 8] >> (at % 8 * 8) & u64::from(u32::MAX)).unwrap()
            }
        }
    }
}

pub(in crate::security) fn run(program: &[FilterInstruction], call: &Call) -> u32 {
    let (mut at, mut value) = (0, 0);
    loop {
        let i = program[at];
        at += 1;
        let condition = match i.code {
            LOAD => {
                value = call.word(i.operand);
                continue;
            }
            AND => {
                value &= i.operand;
                continue;
            }
            RETURN => return i.operand,
            JUMP => {
                at += i.operand as usize;
                continue;
            }
            JUMP_EQUAL => value == i.operand,
            JUMP_AT_LEAST => value >= i.operand,
            JUMP_SET => value & i.operand != 0,
            other => panic!("unknown instruction {other:#x}"),
        };
        at += usize::from(if condition { i.jump_true } else { i.jump_false });
    }
}

fn ask(program: &[FilterInstruction], number: libc::c_long, argument: u32) -> u32 {
    run(program, &Call::native(u32::try_from(number).unwrap(), &[argument.into()]))
}

const DENIED: u32 = ERRNO | 1;
const NO_SUCH_CALL: u32 = ERRNO | 38;

#[test]
fn default_seccomp_filter_refuses_forbidden_system_calls() {
    let program = filter(CapabilitySet::default());
    let cases = [
        (libc::SYS_read, 0, ALLOW),
        (libc::SYS_execve, 0, ALLOW),
        (libc::SYS_chroot, 0, ALLOW),
        (libc::SYS_mount, 0, DENIED),
        (libc::SYS_unshare, 0, DENIED),
        (libc::SYS_io_uring_setup, 0, DENIED),
        (libc::SYS_bpf, 0, DENIED),
        (libc::SYS_clone3, 0, NO_SUCH_CALL),
        (libc::SYS_clone, libc::SIGCHLD as u32, ALLOW),
        (libc::SYS_clone, libc::CLONE_NEWUSER as u32, DENIED),
        (libc::SYS_personality, 0x8, ALLOW),
        (libc::SYS_personality, 0x40000, DENIED),
        (libc::SYS_personality, 0xffff_ffff, ALLOW),
        (libc::SYS_socket, 2, ALLOW),
        (libc::SYS_socket, 39, ALLOW),
        (libc::SYS_socket, 40, DENIED),
        (libc::SYS_socket, 38, DENIED),
        (crate::security::syscalls::IO_PGETEVENTS, 0, ALLOW),
        (libc::SYS_keyctl, 0, DENIED),
        (libc::SYS_userfaultfd, 0, DENIED),
        (libc::SYS_pidfd_getfd, 0, DENIED),
        (libc::SYS_process_madvise, 0, DENIED),
        (NEWEST + 1, 0, NO_SUCH_CALL),
        (0x4000_0000, 0, NO_SUCH_CALL),
    ];
    for (number, argument, expected) in cases {
        assert_eq!(ask(&program, number, argument), expected, "call {number} with {argument:#x}");
    }
}

#[test]
fn additional_capability_allows_more_system_calls() {
    let add = ["SYS_ADMIN".to_owned()];
    let program = filter(CapabilitySet::tweaked(&add, &[]).unwrap());
    for number in [libc::SYS_mount, libc::SYS_unshare, libc::SYS_clone3, libc::SYS_setns] {
        assert_eq!(ask(&program, number, 0), ALLOW);
    }
    assert_eq!(ask(&program, libc::SYS_clone, libc::CLONE_NEWUSER as u32), ALLOW);
    assert_eq!(ask(&program, libc::SYS_reboot, 0), DENIED);
}

#[test]
fn calls_between_the_newest_and_a_private_call_are_unknown() {
    let actions = [1, 100, 102].map(|number| (number, FilterAction::Allow)).to_vec();
    let program = number_filter(&CallTable { actions, newest: 3, refused: REFUSED, unknown: UNKNOWN }, &action_code);
    let results = [1, 3, 4, 99, 100, 101, 102, 103].map(|number| ask(&program, number, 0));
    assert_eq!(results, [ALLOW, DENIED, NO_SUCH_CALL, NO_SUCH_CALL, ALLOW, NO_SUCH_CALL, ALLOW, NO_SUCH_CALL]);
}

#[test]
fn system_calls_of_other_architectures_are_refused() {
    let program = filter(CapabilitySet::ALL);
    let architecture = if cfg!(target_arch = "x86_64") { 0x4000_0028 } else { 0x4000_0003 };
    assert_eq!(run(&program, &Call { architecture, ..Call::native(1, &[]) }), NO_SUCH_CALL);
}

#[cfg(target_arch = "x86_64")]
#[test]
fn seccomp_filter_also_restricts_32_bit_programs() {
    let program = filter(CapabilitySet::default());
    let cases = [
        ("exit", 1, 0, ALLOW),
        ("mount", 21, 0, DENIED),
        ("socketcall makes a socket", 102, 1, DENIED),
        ("socketcall connects", 102, 3, ALLOW),
        ("clone", 120, libc::CLONE_NEWUSER as u32, DENIED),
        ("mmap2", 192, 0, ALLOW),
        ("keyctl", 288, 0, DENIED),
        ("socket of AF_INET", 359, 2, ALLOW),
        ("socket of AF_ALG", 359, 38, DENIED),
        ("clone3", 435, 0, NO_SUCH_CALL),
        ("a newer call", 463, 0, NO_SUCH_CALL),
    ];
    for (name, number, argument, expected) in cases {
        let call = Call { architecture: compat::ARCHITECTURE, ..Call::native(number, &[argument.into()]) };
        assert_eq!(run(&program, &call), expected, "{name}");
    }
    let admin = filter(CapabilitySet::tweaked(&["SYS_ADMIN".to_owned()], &[]).unwrap());
    assert_eq!(run(&admin, &Call { architecture: compat::ARCHITECTURE, ..Call::native(21, &[]) }), ALLOW);
}

#[test]
fn seccomp_filter_has_fewer_than_300_instructions() {
    assert!(filter(CapabilitySet::default()).len() < 300, "{}", filter(CapabilitySet::default()).len());
}

#[test]
fn optimized_seccomp_filter_behaves_like_the_original() {
    for capabilities in [CapabilitySet::default(), CapabilitySet::ALL] {
        let rules = call_rules(capabilities);
        let native = CallTable { actions: actions_by_number(&rules), newest: 470, refused: REFUSED, unknown: UNKNOWN };
        let long = for_architectures(&number_filter(&native, &action_code), &other_architecture(&rules));
        let short = share_returns(&long);
        for architecture in [ARCHITECTURE, compat::ARCHITECTURE, 0] {
            for number in 0..600 {
                for argument in [0, 1, 8, 38, 40, 0x2_0000, 0x1000_0000, 0xffff_ffff] {
                    let call = Call { architecture, ..Call::native(number, &[argument]) };
                    assert_eq!(run(&short, &call), run(&long, &call), "call {number} with {argument:#x}");
                }
            }
        }
    }
}

proptest! {
    #[test]
    fn seccomp_filter_follows_the_rule_for_each_system_call(number in 0u32..600, bits in 0u64..(1 << 41)) {
        let names: Vec<String> = (0..41).filter(|b| bits & (1 << b) != 0).filter_map(name).collect();
        let capabilities = CapabilitySet::tweaked(&names, &["ALL".to_owned()]).unwrap();
        let table = actions_by_number(&call_rules(capabilities));
        let expected = match table.iter().find(|(n, _)| *n == number).map(|(_, v)| *v) {
            Some(FilterAction::Errno(e)) => ERRNO | u32::from(e),
            Some(_) => ALLOW,
            None if i64::from(number) > NEWEST => NO_SUCH_CALL,
            None => DENIED,
        };
        prop_assert_eq!(run(&filter(capabilities), &Call::native(number, &[])), expected);
    }
}

fn name(bit: u64) -> Option<String> {
    let names = ["SYS_ADMIN", "SYS_BOOT", "SYS_CHROOT", "SYS_MODULE", "SYS_PTRACE", "SYS_TIME", "SYSLOG", "BPF"];
    names.get(usize::try_from(bit).ok()?).map(|n| (*n).to_owned())
}

#[cfg(target_arch = "x86_64")]
#[test]
fn allowing_socketcall_changes_no_other_call() {
    let [strict, open] = [false, true].map(|allows| filter_with(CapabilitySet::default(), allows));
    for architecture in [ARCHITECTURE, compat::ARCHITECTURE] {
        for (number, argument) in (0..470).flat_map(|number| [(number, 1), (number, 38)]) {
            let call = Call { architecture, ..Call::native(number, &[argument]) };
            let is_socketcall = architecture == compat::ARCHITECTURE && number == 102;
            assert_eq!(run(&open, &call), if is_socketcall { ALLOW } else { run(&strict, &call) }, "{number}");
        }
    }
}
