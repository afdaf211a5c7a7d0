//! Defines the rules for system calls of 32-bit programs. The rules are the same as for 64-bit
//! programs, but the calls have different numbers. There are also a few additional calls.

use std::collections::BTreeMap;

use super::syscalls::{FilterAction, SystemCall};

#[cfg_attr(target_arch = "x86_64", path = "compat/i386.rs")]
#[cfg_attr(target_arch = "aarch64", path = "compat/arm.rs")]
mod calls;

pub use calls::ARCHITECTURE;
use calls::{ALLOWED, NAMES, PRIVATE};

/// The `socketcall` operation (its first argument) that creates a socket. *Source:* `linux/net.h`.
const SOCKET: u32 = 1;

/// Returns a map from the names of the system calls to their numbers.
#[must_use]
pub(crate) fn call_numbers() -> BTreeMap<&'static str, u32> {
    NAMES.split_whitespace().zip(0..).filter(|(name, _)| *name != "-").chain(PRIVATE.iter().copied()).collect()
}

/// Returns whether a call is outside the sequence in which the kernel numbers its new calls.
pub(super) fn is_private(number: u32) -> bool {
    PRIVATE.iter().any(|(_, private)| *private == number)
}

/// Returns the actions for the calls of 32-bit programs, in ascending order of the call numbers.
/// Also returns the number of the newest known call.
///
/// Unless `rules` names `socketcall`, this call cannot create sockets. It passes the address family
/// through a pointer, which a filter cannot follow to block the dangerous families.
#[must_use]
pub fn actions_by_number(rules: &[(SystemCall, FilterAction)]) -> (Vec<(u32, FilterAction)>, u32) {
    let own = ALLOWED.split_whitespace().map(|name| (name, FilterAction::Allow));
    let shared = rules.iter().filter_map(|((name, _), action)| Some((name.strip_prefix("SYS_")?, *action)));
    let mut known: BTreeMap<&str, FilterAction> = shared.chain(own).collect();
    known.entry("socketcall").or_insert(FilterAction::Except(&[SOCKET]));
    let numbered = (0_u32..).zip(NAMES.split_whitespace());
    let all = numbered.clone().chain(PRIVATE.iter().map(|(name, number)| (*number, *name)));
    let actions = all.filter_map(|(number, name)| Some((number, *known.get(name)?))).collect();
    (actions, numbered.last().map_or(0, |(number, _)| number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_calls_of_32_bit_programs_have_the_right_numbers() {
        #[cfg(target_arch = "x86_64")]
        let cases = [(1, "exit"), (102, "socketcall"), (252, "exit_group"), (359, "socket"), (462, "mseal")];
        #[cfg(target_arch = "aarch64")]
        let cases = [(1, "exit"), (248, "exit_group"), (281, "socket"), (462, "mseal"), (0xf_0005, "set_tls")];
        let numbers = call_numbers();
        for (number, name) in cases {
            assert_eq!(numbers[name], number, "{name}");
        }
        assert!(ALLOWED.split_whitespace().all(|name| numbers.contains_key(name)));
    }
}
