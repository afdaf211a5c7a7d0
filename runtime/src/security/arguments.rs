//! Compiles conditions on system call arguments to seccomp filter instructions.

use super::seccomp::{
    AND, AT_ARGUMENT, FilterInstruction, JUMP_AT_LEAST, JUMP_EQUAL, LOAD, RETURN, branch, instruction,
};

/// Number of arguments of a system call.
pub(crate) const ARGUMENTS: u8 = 6;

/// A condition for one argument of a system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArgumentCondition {
    /// Index of the argument, below [`ARGUMENTS`].
    pub index: u8,
    /// The comparison.
    pub comparison: Comparison,
    /// Whether the comparison must be false instead of true.
    pub is_negated: bool,
}

/// A comparison of a 64-bit argument with a constant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The argument, masked with `mask`, is equal to `value`.
    Equal {
        /// The bits to compare.
        mask: u64,
        /// The expected value of these bits.
        value: u64,
    },
    /// The argument has at least this value.
    AtLeast(u64),
}

/// The target of a jump instruction.
#[derive(Clone, Copy)]
enum JumpTarget {
    Next,
    True,
    False,
}

/// An instruction whose jump distances are not known yet.
enum PendingInstruction {
    Plain(u16, u32),
    Jump(u16, u32, JumpTarget, JumpTarget),
}

/// Returns filter instructions that end the filter with `result` if all conditions are met.
/// Otherwise, the filter continues after these instructions.
pub(super) fn case_code(conditions: &[ArgumentCondition], result: u32) -> Vec<FilterInstruction> {
    let blocks: Vec<Vec<PendingInstruction>> = conditions.iter().map(steps).collect();
    let length = blocks.iter().map(Vec::len).sum::<usize>() + 1;
    let mut program = Vec::with_capacity(length);
    for (condition, block) in conditions.iter().zip(blocks) {
        let end = program.len() + block.len();
        for step in block {
            let next = program.len() + 1;
            let distance = |target| {
                let skipped = match target {
                    JumpTarget::Next => 0,
                    JumpTarget::True if !condition.is_negated => end - next,
                    JumpTarget::False if condition.is_negated => end - next,
                    _ => length - next,
                };
                u8::try_from(skipped).expect("six conditions have fewer than 50 instructions")
            };
            program.push(match step {
                PendingInstruction::Plain(code, operand) => instruction(code, operand),
                PendingInstruction::Jump(code, operand, yes, no) => branch(code, operand, distance(yes), distance(no)),
            });
        }
    }
    program.push(instruction(RETURN, result));
    program
}

/// Returns the instructions for one condition. The upper and the lower half of the argument are
/// compared separately, because the filter's registers have only 32 bits.
fn steps(condition: &ArgumentCondition) -> Vec<PendingInstruction> {
    let low = AT_ARGUMENT + 8 * u32::from(condition.index);
    let high = low + 4;
    match condition.comparison {
        Comparison::Equal { mask, value } => vec![
            PendingInstruction::Plain(LOAD, high),
            PendingInstruction::Plain(AND, upper(mask)),
            PendingInstruction::Jump(JUMP_EQUAL, upper(value), JumpTarget::Next, JumpTarget::False),
            PendingInstruction::Plain(LOAD, low),
            PendingInstruction::Plain(AND, lower(mask)),
            PendingInstruction::Jump(JUMP_EQUAL, lower(value), JumpTarget::True, JumpTarget::False),
        ],
        Comparison::AtLeast(value) => {
            let mut steps = vec![PendingInstruction::Plain(LOAD, high)];
            if let Some(greater) = upper(value).checked_add(1) {
                steps.push(PendingInstruction::Jump(JUMP_AT_LEAST, greater, JumpTarget::True, JumpTarget::Next));
            }
            steps.extend([
                PendingInstruction::Jump(JUMP_EQUAL, upper(value), JumpTarget::Next, JumpTarget::False),
                PendingInstruction::Plain(LOAD, low),
                PendingInstruction::Jump(JUMP_AT_LEAST, lower(value), JumpTarget::True, JumpTarget::False),
            ]);
            steps
        }
    }
}

fn upper(value: u64) -> u32 {
    lower(value >> 32)
}

fn lower(value: u64) -> u32 {
    u32::try_from(value & u64::from(u32::MAX)).expect("32 bits fit")
}
