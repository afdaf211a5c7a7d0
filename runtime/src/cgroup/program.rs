//! Compiles the device rules to an eBPF program, because cgroup v2 has no file for device rules.
//! The kernel runs the program whenever a process in the group creates or opens a device node.
//! *Source:* the kernel's `admin-guide/cgroup-v2.rst`, "Device controller", and
//! `bpf/standardization/instruction-set.rst`.

use skep_common::bpf::Instruction;
use skep_common::bpf::instruction::{EXIT, LOAD, RESULT};

use super::devices::DeviceRule;

const COPY: u8 = 0xbc;
const COPY_CONSTANT: u8 = 0xb4;
const AND: u8 = 0x54;
const SHIFT_RIGHT: u8 = 0x74;
const JUMP_UNEQUAL: u8 = 0x56;

/// Register that contains the address of the context when the program starts.
const CONTEXT: u8 = 1;
const ACCESS: u8 = 2;
const KIND: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;

/// Offsets in `struct bpf_cgroup_dev_ctx`. The first field contains the kind of device in its lower
/// 16 bits, and the requested access in its upper 16 bits.
const AT_KIND_AND_ACCESS: i16 = 0;
const AT_MAJOR: i16 = 4;
const AT_MINOR: i16 = 8;

const KIND_BITS: u32 = 16;
const BLOCK: i32 = 1;
const CHARACTER: i32 = 2;

const DENY: i32 = 0;
const ALLOW: i32 = 1;

/// Returns a program that allows an access if at least one of `rules` allows it. The program loads
/// the context into registers and then checks one rule after the other.
#[must_use]
pub fn program(rules: &[DeviceRule]) -> Vec<Instruction> {
    let mut program = vec![
        load(MAJOR, AT_MAJOR),
        load(MINOR, AT_MINOR),
        load(ACCESS, AT_KIND_AND_ACCESS),
        copy(KIND, ACCESS),
        constant(AND, KIND, (1 << KIND_BITS) - 1),
        constant(SHIFT_RIGHT, ACCESS, KIND_BITS.cast_signed()),
    ];
    program.extend(rules.iter().flat_map(|rule| rule_instructions(*rule)));
    program.extend(return_value(DENY));
    program
}

/// Returns the instructions for one rule: first the checks of its conditions, then an instruction
/// that returns [`ALLOW`]. If a condition is not met, the program jumps to the next rule.
fn rule_instructions(rule: DeviceRule) -> Vec<Instruction> {
    let mut program = vec![Condition::Equal(KIND, if rule.block { BLOCK } else { CHARACTER })];
    program.extend(rule.major.map(|major| Condition::Equal(MAJOR, major.cast_signed())));
    program.extend(rule.minor.map(|minor| Condition::Equal(MINOR, minor.cast_signed())));
    program.push(Condition::Within(rule.access.cast_signed()));
    let mut instructions = return_value(ALLOW).to_vec();
    for condition in program.into_iter().rev() {
        let skip = i16::try_from(instructions.len()).expect("a rule has fewer than ten instructions");
        instructions.splice(0..0, condition.instructions(skip));
    }
    instructions
}

enum Condition {
    /// The register has this value.
    Equal(u8, i32),
    /// The requested access is a subset of these bits.
    Within(i32),
}

impl Condition {
    fn instructions(&self, skip: i16) -> Vec<Instruction> {
        let unequal = |register, operand| constant(JUMP_UNEQUAL, register, operand).at(skip);
        match *self {
            Self::Equal(register, value) => vec![unequal(register, value)],
            Self::Within(access) => vec![copy(RESULT, ACCESS), constant(AND, RESULT, !access), unequal(RESULT, 0)],
        }
    }
}

fn return_value(value: i32) -> [Instruction; 2] {
    [constant(COPY_CONSTANT, RESULT, value), constant(EXIT, RESULT, 0)]
}

fn load(register: u8, offset: i16) -> Instruction {
    Instruction::with_registers(LOAD, register, CONTEXT).at(offset)
}

fn copy(register: u8, from: u8) -> Instruction {
    Instruction::with_registers(COPY, register, from)
}

fn constant(code: u8, register: u8, operand: i32) -> Instruction {
    Instruction::with_constant(code, register, operand)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::devices::{ALLOWED, CREATE, READ, WRITE};
    use super::*;

    /// Runs the program in a small interpreter. So the tests can check the results of the program
    /// instead of its instructions.
    fn run(program: &[Instruction], block: bool, access: u32, numbers: (u32, u32)) -> u32 {
        let kind = if block { BLOCK } else { CHARACTER }.cast_unsigned();
        let context = [kind | access << KIND_BITS, numbers.0, numbers.1];
        let (mut at, mut registers) = (0, [0_u32; 6]);
        loop {
            let i = program[at];
            let (target, source) = (usize::from(i.registers & 15), usize::from(i.registers >> 4));
            let operand = i.operand.cast_unsigned();
            at += 1;
            match i.code {
                LOAD => registers[target] = context[usize::try_from(i.offset / 4).unwrap()],
                COPY => registers[target] = registers[source],
                COPY_CONSTANT => registers[target] = operand,
                AND => registers[target] &= operand,
                SHIFT_RIGHT => registers[target] >>= operand,
                JUMP_UNEQUAL if registers[target] != operand => at += usize::try_from(i.offset).unwrap(),
                JUMP_UNEQUAL => {}
                EXIT => return registers[0],
                other => panic!("unknown instruction {other:#x}"),
            }
        }
    }

    #[test]
    fn device_filter_allows_only_the_standard_devices() {
        let program = program(&ALLOWED);
        let cases = [
            (false, READ | WRITE, (1, 3), 1),
            (false, READ, (1, 9), 1),
            (false, WRITE, (136, 17), 1),
            (false, READ | WRITE, (5, 2), 1),
            (false, CREATE, (1, 1), 1),
            (true, CREATE, (8, 0), 1),
            (false, READ, (1, 1), 0),
            (true, READ, (8, 0), 0),
            (true, READ, (1, 3), 0),
            (true, CREATE | READ, (8, 0), 0),
            (false, WRITE, (10, 237), 0),
        ];
        for (block, access, numbers, expected) in cases {
            assert_eq!(run(&program, block, access, numbers), expected, "{block} {access} {numbers:?}");
        }
    }

    #[test]
    fn device_filter_without_rules_denies_all_devices() {
        assert_eq!(run(&program(&[]), false, READ, (1, 3)), 0);
    }

    proptest! {
        #[test]
        fn ebpf_program_allows_the_same_access_as_the_device_rules(block: bool, access in 1_u32..8, major in 0_u32..140, minor in 0_u32..12) {
            let fits = |wanted: Option<u32>, number| wanted.is_none_or(|w| w == number);
            let allowed = ALLOWED.iter().any(|rule| {
                rule.block == block && fits(rule.major, major) && fits(rule.minor, minor) && access & !rule.access == 0
            });
            prop_assert_eq!(run(&program(&ALLOWED), block, access, (major, minor)), u32::from(allowed));
        }
    }
}
