//! Builds the two eBPF filters of the fast path: one for the ports of containers, and one for
//! uplinks. *Source:* bpf-helpers(7), and `struct __sk_buff` in `linux/bpf.h`.

use skep_common::bpf::Instruction;
use skep_common::bpf::instruction::{EXIT, LOAD, RESULT};

/// The type of programs that filter the packets of an interface (`BPF_PROG_TYPE_SCHED_CLS`).
pub(crate) const PROGRAM_TYPE: u32 = 3;

/// Opcodes. Operations whose name ends with `CONSTANT` take a constant instead of a second register.
const LOAD_16: u8 = 0x69;
const LOAD_8: u8 = 0x71;
const LOAD_MAP: u8 = 0x18;
pub(crate) const STORE: u8 = 0x63;
pub(crate) const COPY: u8 = 0xbf;
pub(crate) const COPY_CONSTANT: u8 = 0xb7;
pub(crate) const ADD_CONSTANT: u8 = 0x07;
pub(crate) const CALL: u8 = 0x85;
const IF_GREATER: u8 = 0x2d;
const IF_UNEQUAL: u8 = 0x5d;
const IF_EQUAL_CONSTANT: u8 = 0x15;
pub(crate) const IF_UNEQUAL_CONSTANT: u8 = 0x55;
const IF_ANY_BIT_CONSTANT: u8 = 0x45;

/// Numbers of the kernel's helper functions.
const MAP_LOOKUP: i32 = 1;
const REDIRECT: i32 = 23;
const CHANGE_PACKET_TYPE: i32 = 32;
const REDIRECT_PEER: i32 = 155;

/// The registers for the first two arguments of a call. A call overwrites them.
const FIRST: u8 = 1;
const SECOND: u8 = 2;
/// Registers that keep their values during a call.
const CONTEXT: u8 = 6;
const FRAME: u8 = 7;
const INTERFACE: u8 = 8;
pub(crate) const STACK: u8 = 10;

/// Offsets in `struct __sk_buff`.
pub(crate) const MARK: i16 = 8;
const PROTOCOL: i16 = 16;
const PORT_INDEX: i16 = 40;
const FRAME_START: i16 = 76;
const FRAME_END: i16 = 80;

/// Offsets in an Ethernet frame that contains an IPv4 packet, and the length of both headers.
const DESTINATION_MAC: i16 = 0;
const SOURCE_MAC: i16 = 6;
const SOURCE_IP: i16 = 26;
const DESTINATION_IP: i16 = 30;
const HEADER_BYTES: i32 = 34;

/// Offset of the map key on the stack, and offset of the IP address in a map value.
const KEY: i16 = -12;
const VALUE_IP: i16 = 4;

/// The result that leaves the frame to other filters and to the bridge (`TC_ACT_UNSPEC`).
pub(crate) const CONTINUE: i32 = -1;

/// A placeholder for the offset of a jump to the end of the program, where the frame is left to the
/// bridge. [`finish`] replaces it.
const TO_BRIDGE: i16 = i16::MAX;

/// The way in which a packet reaches a local container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The packet moves directly into the container's namespace.
    Direct,
    /// The packet goes through the container's veth pair.
    ThroughPair,
}

impl Delivery {
    /// Returns the fastest way that keeps the container's statistics correct. Before Linux 6.7, a
    /// veth interface does not count the packets that it receives directly.
    pub(crate) fn for_kernel(version: (u32, u32)) -> Self {
        if version >= (6, 7) { Self::Direct } else { Self::ThroughPair }
    }
}

/// Returns the filter for the port of a container. `map` is the descriptor of the map.
pub(crate) fn for_container(map: i32, delivery: Delivery) -> Vec<Instruction> {
    let is_multicast = [load(LOAD_8, FIRST, FRAME, DESTINATION_MAC), leave_if(IF_ANY_BIT_CONSTANT, FIRST, 1)];
    let to_container = deliver(delivery);
    let skip = i16::try_from(to_container.len()).expect("the program is short");
    finish(&[
        &begin(),
        &is_multicast,
        &look_up(map, Some(SOURCE_MAC)),
        &take_interface(),
        &check_address(SOURCE_IP),
        &look_up(map, Some(DESTINATION_MAC)),
        &[Instruction::with_constant(IF_EQUAL_CONSTANT, RESULT, 0).at(skip)],
        &to_container,
        // The destination is not on this machine, so look up the uplink.
        &look_up(map, None),
        &take_interface(),
        &redirect(REDIRECT),
    ])
}

/// Returns the filter for an uplink. It does not check the source, because the sending machine has
/// already checked it.
pub(crate) fn for_uplink(map: i32, delivery: Delivery) -> Vec<Instruction> {
    finish(&[
        &begin(),
        &look_up(map, None),
        &take_interface(),
        &look_up(map, Some(DESTINATION_MAC)),
        &deliver(delivery),
    ])
}

/// Checks that the frame contains an IPv4 header, and fills the registers [`CONTEXT`], [`FRAME`]
/// and [`INTERFACE`].
fn begin() -> Vec<Instruction> {
    vec![
        Instruction::with_registers(COPY, CONTEXT, FIRST),
        load(LOAD, FIRST, CONTEXT, PROTOCOL),
        leave_if(IF_UNEQUAL_CONSTANT, FIRST, u16::from_ne_bytes([0x08, 0x00]).into()),
        load(LOAD, FRAME, CONTEXT, FRAME_START),
        load(LOAD, SECOND, CONTEXT, FRAME_END),
        Instruction::with_registers(COPY, FIRST, FRAME),
        Instruction::with_constant(ADD_CONSTANT, FIRST, HEADER_BYTES),
        Instruction::with_registers(IF_GREATER, FIRST, SECOND).at(TO_BRIDGE),
        load(LOAD, INTERFACE, CONTEXT, PORT_INDEX),
    ]
}

/// Looks up a key that consists of [`INTERFACE`] and a hardware address. `mac` is the offset of
/// this address in the frame, or `None` for the address of the uplink.
fn look_up(map: i32, mac: Option<i16>) -> Vec<Instruction> {
    const IS_DESCRIPTOR: u8 = 1;
    let part = |code, register, offset| match mac {
        Some(mac) => load(code, register, FRAME, mac + offset),
        None => Instruction::with_constant(COPY_CONSTANT, register, 0),
    };
    vec![
        part(LOAD, FIRST, 0),
        part(LOAD_16, SECOND, 4),
        Instruction::with_registers(STORE, STACK, INTERFACE).at(KEY),
        Instruction::with_registers(STORE, STACK, FIRST).at(KEY + 4),
        Instruction::with_registers(STORE, STACK, SECOND).at(KEY + 8),
        // This operation has a 64-bit operand, so it takes the space of two instructions.
        Instruction { operand: map, ..Instruction::with_registers(LOAD_MAP, FIRST, IS_DESCRIPTOR) },
        Instruction::with_constant(0, 0, 0),
        Instruction::with_registers(COPY, SECOND, STACK),
        Instruction::with_constant(ADD_CONSTANT, SECOND, KEY.into()),
        Instruction::with_constant(CALL, 0, MAP_LOOKUP),
    ]
}

/// Copies the interface index from the result of a lookup to [`INTERFACE`]. Leaves the frame to the
/// bridge if the lookup has found nothing, or if the index is 0.
fn take_interface() -> Vec<Instruction> {
    let index = load(LOAD, INTERFACE, RESULT, 0);
    vec![leave_if(IF_EQUAL_CONSTANT, RESULT, 0), index, leave_if(IF_EQUAL_CONSTANT, INTERFACE, 0)]
}

/// Checks that the IP address at `offset` in the frame is the address in the result of a lookup.
fn check_address(offset: i16) -> Vec<Instruction> {
    let compare = Instruction::with_registers(IF_UNEQUAL, FIRST, SECOND).at(TO_BRIDGE);
    vec![load(LOAD, FIRST, FRAME, offset), load(LOAD, SECOND, RESULT, VALUE_IP), compare]
}

/// Sends the packet to the container in the result of a lookup. First resets the mark and the type
/// of the packet, as a veth pair would.
fn deliver(delivery: Delivery) -> Vec<Instruction> {
    let helper = if delivery == Delivery::Direct { REDIRECT_PEER } else { REDIRECT };
    let reset = vec![
        Instruction::with_constant(COPY_CONSTANT, SECOND, 0),
        Instruction::with_registers(STORE, CONTEXT, SECOND).at(MARK),
        Instruction::with_registers(COPY, FIRST, CONTEXT),
        Instruction::with_constant(CALL, 0, CHANGE_PACKET_TYPE),
    ];
    [take_interface(), check_address(DESTINATION_IP), reset, redirect(helper)].concat()
}

/// Sends the packet to [`INTERFACE`] with a helper function, and ends the program.
fn redirect(helper: i32) -> Vec<Instruction> {
    vec![
        Instruction::with_registers(COPY, FIRST, INTERFACE),
        Instruction::with_constant(COPY_CONSTANT, SECOND, 0),
        Instruction::with_constant(CALL, 0, helper),
        Instruction::with_constant(EXIT, 0, 0),
    ]
}

/// Joins the parts of a program, and appends the instructions that leave a frame to the bridge.
fn finish(parts: &[&[Instruction]]) -> Vec<Instruction> {
    let mut program = parts.concat();
    for (distance, instruction) in (0..).zip(program.iter_mut().rev()) {
        if instruction.offset == TO_BRIDGE {
            instruction.offset = distance;
        }
    }
    program.push(Instruction::with_constant(COPY_CONSTANT, RESULT, CONTINUE));
    program.push(Instruction::with_constant(EXIT, 0, 0));
    program
}

const fn load(code: u8, target: u8, base: u8, offset: i16) -> Instruction {
    Instruction::with_registers(code, target, base).at(offset)
}

/// Leaves the frame to the bridge if the condition is true for a register and a constant.
const fn leave_if(condition: u8, register: u8, operand: i32) -> Instruction {
    Instruction::with_constant(condition, register, operand).at(TO_BRIDGE)
}
