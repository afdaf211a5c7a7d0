//! Compiles the rules for system calls to a filter program. The program finds the action for a call
//! with a binary search over ranges of call numbers.

use serde::{Deserialize, Serialize};

use super::CapabilitySet;
use super::compat;
use super::syscalls::{FilterAction, NEWEST, REFUSED, SystemCall, UNKNOWN, actions_by_number, call_rules};

/// An instruction of classic BPF. *Source:* `linux/filter.h`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u64", from = "u64")]
#[repr(C)]
pub struct FilterInstruction {
    /// Code of the operation.
    pub code: u16,
    /// Number of instructions to skip if the condition is true.
    pub jump_true: u8,
    /// Number of instructions to skip if the condition is false.
    pub jump_false: u8,
    /// Operand of the operation.
    pub operand: u32,
}

/// Packs the instruction into a number, so that a long filter needs little space in a message.
impl From<FilterInstruction> for u64 {
    fn from(i: FilterInstruction) -> Self {
        let [low, high] = i.code.to_le_bytes();
        let [a, b, c, d] = i.operand.to_le_bytes();
        Self::from_le_bytes([low, high, i.jump_true, i.jump_false, a, b, c, d])
    }
}

impl From<u64> for FilterInstruction {
    fn from(packed: u64) -> Self {
        let [low, high, jump_true, jump_false, a, b, c, d] = packed.to_le_bytes();
        let (code, operand) = (u16::from_le_bytes([low, high]), u32::from_le_bytes([a, b, c, d]));
        Self { code, jump_true, jump_false, operand }
    }
}

pub(super) const LOAD: u16 = 0x20;
pub(super) const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
pub(super) const JUMP_EQUAL: u16 = 0x15;
pub(super) const JUMP_AT_LEAST: u16 = 0x35;
const JUMP_SET: u16 = 0x45;
pub(super) const RETURN: u16 = 0x06;

/// Offsets in `struct seccomp_data`: the call number, the architecture, and the lower half of the
/// first argument (little endian).
const AT_NUMBER: u32 = 0;
const AT_ARCHITECTURE: u32 = 4;
pub(super) const AT_ARGUMENT: u32 = 16;

pub(super) const ALLOW: u32 = 0x7fff_0000;
pub(super) const ERRNO: u32 = 0x0005_0000;

/// The kernel's number for the architecture of this build. *Source:* `linux/audit.h`.
#[cfg(target_arch = "x86_64")]
pub const ARCHITECTURE: u32 = 0xC000_003E;
/// The kernel's number for the architecture of this build. *Source:* `linux/audit.h`.
#[cfg(target_arch = "aarch64")]
pub const ARCHITECTURE: u32 = 0xC000_00B7;

/// The actions for the system calls of one architecture.
pub(super) struct CallTable<A> {
    /// Actions by call number, in ascending order.
    pub(super) actions: Vec<(u32, A)>,
    /// Highest system call number that is known to the rules.
    pub(super) newest: u32,
    /// Action for calls up to `newest` that are not in `actions`.
    pub(super) refused: A,
    /// Action for calls above `newest` that are not in `actions`.
    pub(super) unknown: A,
}

/// A range of system calls that all have the same action. The range begins at the number `from` and
/// ends where the next range begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CallRange<A> {
    from: u32,
    action: A,
}

/// Returns the filter for a container with these capabilities.
#[must_use]
pub fn filter(capabilities: CapabilitySet) -> Vec<FilterInstruction> {
    filter_with(capabilities, false)
}

/// Like [`filter`], but 32-bit programs may create sockets if `allows_socketcall` is set.
pub(crate) fn filter_with(capabilities: CapabilitySet, allows_socketcall: bool) -> Vec<FilterInstruction> {
    let mut rules = call_rules(capabilities);
    let newest = u32::try_from(NEWEST).unwrap_or(u32::MAX - 1);
    let native = CallTable { actions: actions_by_number(&rules), newest, refused: REFUSED, unknown: UNKNOWN };
    if allows_socketcall {
        // The part for 32-bit programs reads only the name.
        rules.push((("SYS_socketcall", 0), FilterAction::Allow));
    }
    share_returns(&for_architectures(&number_filter(&native, &action_code), &other_architecture(&rules)))
}

/// Returns a shorter, equivalent program by merging duplicate return instructions. The kernel
/// compiles the filter at each container start, and a shorter filter compiles faster.
fn share_returns(program: &[FilterInstruction]) -> Vec<FilterInstruction> {
    // `reach[i]` is the highest position to which instruction `i` can be moved. Every instruction
    // that leads to `i` must still reach it. A conditional jump can skip at most 255 instructions,
    // and an instruction that falls through can skip none.
    let mut reach = vec![usize::MAX; program.len()];
    for (at, i) in program.iter().enumerate() {
        let (skips, skip_max) = match i.code {
            RETURN | JUMP => continue,
            JUMP_EQUAL | JUMP_AT_LEAST | JUMP_SET => ([i.jump_true, i.jump_false], u8::MAX),
            _ => ([0, 0], 0),
        };
        for target in skips.map(|skip| at + 1 + usize::from(skip)) {
            reach[target] = reach[target].min(at + 1 + usize::from(skip_max));
        }
    }
    // Build the result backwards. `kept` contains pairs of an old position and its instruction.
    // `moved` maps each old position to an index in `kept`.
    let mut kept: Vec<(usize, FilterInstruction)> = Vec::new();
    let mut moved = vec![0; program.len()];
    for (at, mut i) in program.iter().copied().enumerate().rev() {
        let is_same_return = |(old, other): &(usize, FilterInstruction)| *other == i && *old <= reach[at];
        if i.code == RETURN
            && let Some(index) = kept.iter().rposition(is_same_return)
        {
            moved[at] = index;
            continue;
        }
        let distance = |skip: usize| kept.len() - 1 - moved[at + 1 + skip];
        let short = |skip: u8| u8::try_from(distance(skip.into())).expect("the target is within reach");
        match i.code {
            JUMP => i.operand = u32::try_from(distance(i.operand as usize)).expect("a filter is short"),
            JUMP_EQUAL | JUMP_AT_LEAST | JUMP_SET => {
                (i.jump_true, i.jump_false) = (short(i.jump_true), short(i.jump_false));
            }
            _ => {}
        }
        moved[at] = kept.len();
        kept.push((at, i));
    }
    kept.into_iter().rev().map(|(_, i)| i).collect()
}

/// Joins the parts of a filter. `native` is for the calls of 64-bit programs. `compat` is for the
/// calls of 32-bit programs on the same processor. If `compat` is empty, the calls of 32-bit
/// programs fail with `ENOSYS`.
pub(super) fn for_architectures(native: &[FilterInstruction], compat: &[FilterInstruction]) -> Vec<FilterInstruction> {
    let beyond = u32::try_from(native.len()).unwrap_or(u32::MAX);
    let own = [instruction(LOAD, AT_ARCHITECTURE), branch(JUMP_EQUAL, ARCHITECTURE, 1, 0), instruction(JUMP, beyond)];
    let mut other = vec![return_action(UNKNOWN)];
    if !compat.is_empty() {
        other.insert(0, branch(JUMP_EQUAL, compat::ARCHITECTURE, 1, 0));
    }
    [&own[..], native, &other, compat].concat()
}

/// Returns the part of the filter for 32-bit programs on the same processor.
fn other_architecture(rules: &[(SystemCall, FilterAction)]) -> Vec<FilterInstruction> {
    let (actions, newest) = compat::actions_by_number(rules);
    number_filter(&CallTable { actions, newest, refused: REFUSED, unknown: UNKNOWN }, &action_code)
}

/// Returns the part of the filter that selects an action by the system call number. The callback
/// `code` returns the instructions for an action.
pub(super) fn number_filter<A: Copy + PartialEq>(
    table: &CallTable<A>,
    code: &dyn Fn(A) -> Vec<FilterInstruction>,
) -> Vec<FilterInstruction> {
    [vec![instruction(LOAD, AT_NUMBER)], search(&ranges(table), code)].concat()
}

fn ranges<A: Copy + PartialEq>(table: &CallTable<A>) -> Vec<CallRange<A>> {
    let mut ranges: Vec<CallRange<A>> = Vec::new();
    let mut push = |from, action| {
        if ranges.last().map(|r| r.action) != Some(action) {
            ranges.push(CallRange { from, action });
        }
    };
    let mut next = 0;
    for (number, action) in &table.actions {
        if *number > next && next <= table.newest {
            push(next, table.refused);
        }
        if *number > next.max(table.newest + 1) {
            push(next.max(table.newest + 1), table.unknown);
        }
        push(*number, *action);
        next = number + 1;
    }
    if next <= table.newest {
        push(next, table.refused);
    }
    // This range includes the x32 calls of x86_64, whose numbers start at 0x40000000.
    push(next.max(table.newest + 1), table.unknown);
    ranges
}

/// Returns instructions that find the action for a call with a binary search over the ranges.
fn search<A: Copy>(ranges: &[CallRange<A>], code: &dyn Fn(A) -> Vec<FilterInstruction>) -> Vec<FilterInstruction> {
    if let [only] = ranges {
        return code(only.action);
    }
    let (low, high) = ranges.split_at(ranges.len() / 2);
    let (left, right) = (search(low, code), search(high, code));
    let mut program = match u8::try_from(left.len()) {
        Ok(skip) => vec![branch(JUMP_AT_LEAST, high[0].from, skip, 0)],
        // A conditional jump can skip at most 255 instructions. An unconditional jump can skip
        // more.
        Err(_) => vec![
            branch(JUMP_AT_LEAST, high[0].from, 0, 1),
            instruction(JUMP, u32::try_from(left.len()).unwrap_or(u32::MAX)),
        ],
    };
    program.extend(left);
    program.extend(right);
    program
}

fn action_code(action: FilterAction) -> Vec<FilterInstruction> {
    match action {
        FilterAction::Allow | FilterAction::Errno(_) => vec![return_action(action)],
        FilterAction::NoneOf(bits) => {
            let test = branch(JUMP_SET, bits, 1, 0);
            vec![instruction(LOAD, AT_ARGUMENT), test, return_action(FilterAction::Allow), return_action(REFUSED)]
        }
        FilterAction::Except(values) => match_argument(values, REFUSED, FilterAction::Allow),
        FilterAction::OneOf(values) => match_argument(values, FilterAction::Allow, REFUSED),
    }
}

/// Returns instructions that check the first argument of a system call. If the argument is in
/// `values`, the action is `found`. If not, the action is `otherwise`. Only 32 bits are compared,
/// because the kernel ignores the upper half of these arguments.
fn match_argument(values: &[u32], found: FilterAction, otherwise: FilterAction) -> Vec<FilterInstruction> {
    let mut program = vec![instruction(LOAD, AT_ARGUMENT)];
    for (index, value) in values.iter().enumerate() {
        // On a match, jump over the remaining comparisons and the return instruction for
        // `otherwise`. The next instruction returns `found`.
        let skip = u8::try_from(values.len() - index).expect("the lists have at most five entries");
        program.push(branch(JUMP_EQUAL, *value, skip, 0));
    }
    program.extend([return_action(otherwise), return_action(found)]);
    program
}

fn return_action(action: FilterAction) -> FilterInstruction {
    match action {
        FilterAction::Errno(number) => instruction(RETURN, ERRNO | u32::from(number)),
        _ => instruction(RETURN, ALLOW),
    }
}

pub(super) fn instruction(code: u16, operand: u32) -> FilterInstruction {
    FilterInstruction { code, jump_true: 0, jump_false: 0, operand }
}

pub(super) fn branch(code: u16, operand: u32, jump_true: u8, jump_false: u8) -> FilterInstruction {
    FilterInstruction { code, jump_true, jump_false, operand }
}

#[cfg(test)]
pub(super) mod tests;
