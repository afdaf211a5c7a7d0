//! Sends each reply of the ingress back to the peer that forwarded the connection, on kernels whose
//! nftables lack the hook `egress` (before Linux 5.16). An eBPF filter on the ingress device then
//! does the work of the table for replies (`tables/ingress.rs`).

use std::io;
use std::os::fd::AsRawFd;

use skep_common::bpf::Instruction;
use skep_common::bpf::instruction::{EXIT, LOAD, RESULT};
use skep_common::bpf::sys::load;

use super::model::ANSWER_MARK;
use super::pass::{Depth, PartStatus, Pass};
use super::{MeshError, MeshPart};
use crate::fast_path::program::{
    ADD_CONSTANT, CALL, CONTINUE, COPY, COPY_CONSTANT, IF_UNEQUAL_CONSTANT, MARK, PROGRAM_TYPE, STACK, STORE,
};
use crate::fast_path::requests;
use crate::netlink_socket::Socket;

/// The name of the filter in logs and reports.
const PART: &str = "filter for replies";

/// The filter in the kernel.
#[derive(Debug, Default)]
pub(super) struct AnswerFilter {
    /// The index of the device that has the filter.
    device: Option<u32>,
    pub(super) status: PartStatus,
}

impl AnswerFilter {
    /// Attaches the filter to the ingress device. `device` is `None` if no filter is needed. The
    /// kernel removes the filter together with its device.
    pub(super) fn update(&mut self, device: Option<u32>, socket: &mut Socket, pass: &mut Pass<'_>) {
        if device == self.device && self.status.problem.is_none() && pass.depth == Depth::Nothing {
            return;
        }
        self.device = device;
        let attached = device.map_or(Ok(()), |index| Self::attach(socket, index));
        let name = "of the ingress".to_owned();
        pass.finish(PART, &mut self.status, attached.map_err(|source| MeshError::Device { name, source }));
    }

    /// Adds or replaces the filter of an interface.
    pub(super) fn attach(socket: &mut Socket, index: u32) -> io::Result<()> {
        let program = load(PROGRAM_TYPE, "skep_answers", &program())?;
        match socket.request(&requests::add_qdisc(index)) {
            Err(error) if error.raw_os_error() != Some(libc::EEXIST) => Err(error),
            _ => socket.request(&requests::set_outgoing_filter(index, program.as_raw_fd().cast_unsigned())),
        }
    }

    pub(super) fn report(&self) -> Option<MeshPart> {
        self.status.report(PART.into(), None)
    }
}

/// Returns the program. The lower half of a reply's mark is the number of a peer. The program
/// clears the mark, and writes this number to the last four bytes of the frame's destination. The
/// first two bytes are the same for the placeholder and for all peers.
fn program() -> Vec<Instruction> {
    const XOR_CONSTANT: u8 = 0xa7;
    const SHIFT_RIGHT_CONSTANT: u8 = 0x77;
    const TO_BIG_ENDIAN: u8 = 0xdc;
    const STORE_BYTES: i32 = 9;
    // The registers for the arguments of that helper function.
    let [context, offset, source, length, flags] = [1, 2, 3, 4, 5];
    let (constant, registers) = (Instruction::with_constant, Instruction::with_registers);
    let rewrite = [
        constant(TO_BIG_ENDIAN, RESULT, 32),
        registers(STORE, STACK, RESULT).at(-4),
        constant(COPY_CONSTANT, flags, 0),
        registers(STORE, context, flags).at(MARK),
        constant(COPY_CONSTANT, offset, 2),
        registers(COPY, source, STACK),
        constant(ADD_CONSTANT, source, -4),
        constant(COPY_CONSTANT, length, 4),
        constant(CALL, 0, STORE_BYTES),
    ];
    let is_reply = [
        registers(LOAD, RESULT, context).at(MARK),
        constant(XOR_CONSTANT, RESULT, ANSWER_MARK.0.cast_signed()),
        registers(COPY, flags, RESULT),
        constant(SHIFT_RIGHT_CONSTANT, flags, 16),
        constant(IF_UNEQUAL_CONSTANT, flags, 0).at(i16::try_from(rewrite.len()).expect("the program is short")),
    ];
    [&is_reply[..], &rewrite, &[constant(COPY_CONSTANT, RESULT, CONTINUE), constant(EXIT, 0, 0)]].concat()
}
