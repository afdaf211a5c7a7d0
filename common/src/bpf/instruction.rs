//! Encodes eBPF instructions. *Source:* RFC 9669.

/// An eBPF instruction. *Source:* `struct bpf_insn` of `linux/bpf.h`, little endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Instruction {
    /// The opcode.
    pub code: u8,
    /// Target register in the lower four bits, source register in the upper four.
    pub registers: u8,
    /// For a load or a store, the offset in bytes. For a jump, the number of instructions to skip.
    pub offset: i16,
    /// Constant operand of the operation.
    pub operand: i32,
}

/// The opcode that loads 32 bits from memory.
pub const LOAD: u8 = 0x61;
/// The opcode that ends the program.
pub const EXIT: u8 = 0x95;

/// The register that contains the result of a call, and the return value of the program.
pub const RESULT: u8 = 0;

impl Instruction {
    /// Returns an operation on a register and a constant.
    pub const fn with_constant(code: u8, register: u8, operand: i32) -> Self {
        Self { code, registers: register, offset: 0, operand }
    }

    /// Returns an operation on two registers.
    pub const fn with_registers(code: u8, target: u8, source: u8) -> Self {
        Self { code, registers: target | source << 4, offset: 0, operand: 0 }
    }

    /// Sets the offset of a load, a store or a jump.
    pub const fn at(self, offset: i16) -> Self {
        Self { offset, ..self }
    }
}
