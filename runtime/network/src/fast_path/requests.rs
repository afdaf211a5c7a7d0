//! Creates the netlink requests that attach a filter to an interface. *Source:* tc-bpf(8),
//! `linux/pkt_sched.h` and `linux/pkt_cls.h`.

use super::super::netlink::wire::{NLM_F_CREATE, NLM_F_EXCL};
use super::super::netlink::{Attributes, Message};

const RTM_NEWQDISC: u16 = 36;
const RTM_NEWTFILTER: u16 = 44;
const RTM_DELTFILTER: u16 = 45;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_FLAGS: u16 = 8;

/// With this flag, the result of the program decides what happens to the packet.
const DIRECT_ACTION: u32 = 1;

/// The parent and the handle of the queueing discipline `clsact`, and the parents of its filters for
/// incoming and for outgoing packets.
const CLSACT_PARENT: u32 = 0xffff_fff1;
const CLSACT_HANDLE: u32 = 0xffff_0000;
const INGRESS_PARENT: u32 = 0xffff_fff2;
const EGRESS_PARENT: u32 = 0xffff_fff3;

/// Priority of the filter. It is so high that the filters of an administrator run first.
const PRIORITY: u32 = 0xf000;

/// Creates a request that adds the queueing discipline which holds the filters of an interface.
pub(crate) fn add_qdisc(index: u32) -> Message {
    let (header, kind) = (header(index, [CLSACT_HANDLE, CLSACT_PARENT, 0]), Attributes::new().text(TCA_KIND, "clsact"));
    Message::new(RTM_NEWQDISC, NLM_F_CREATE | NLM_F_EXCL, &header, &kind)
}

/// Creates a request that adds or replaces the filter. `program` is a file descriptor.
pub(crate) fn set_filter(index: u32, program: u32) -> Message {
    attach(index, INGRESS_PARENT, program)
}

/// Like [`set_filter`], but for the packets that leave the interface.
pub(crate) fn set_outgoing_filter(index: u32, program: u32) -> Message {
    attach(index, EGRESS_PARENT, program)
}

fn attach(index: u32, parent: u32, program: u32) -> Message {
    let options = Attributes::new().u32(TCA_BPF_FD, program).text(TCA_BPF_NAME, "skep");
    let options = options.u32(TCA_BPF_FLAGS, DIRECT_ACTION);
    let attributes = Attributes::new().text(TCA_KIND, "bpf").nest(TCA_OPTIONS, &options);
    Message::new(RTM_NEWTFILTER, NLM_F_CREATE, &filter_header(index, parent, 1), &attributes)
}

/// Creates a request that removes the filter.
pub(crate) fn delete_filter(index: u32) -> Message {
    Message::new(RTM_DELTFILTER, 0, &filter_header(index, INGRESS_PARENT, 0), &Attributes::new())
}

fn filter_header(index: u32, parent: u32, handle: u32) -> Vec<u8> {
    const ALL_PROTOCOLS: u16 = 3;
    header(index, [handle, parent, PRIORITY << 16 | u32::from(ALL_PROTOCOLS.to_be())])
}

/// Returns a `struct tcmsg`. `fields` are its handle, its parent and its info.
fn header(index: u32, fields: [u32; 3]) -> Vec<u8> {
    [0, index].into_iter().chain(fields).flat_map(u32::to_ne_bytes).collect()
}
