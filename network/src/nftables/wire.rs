//! Constants of nf_tables, with the kernel's names. *Source:* `linux/netfilter/nf_tables.h`,
//! `linux/netfilter/nfnetlink.h`.

use super::super::netlink::{Attributes, Message};

pub(crate) const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
pub(crate) const NFNL_MSG_BATCH_END: u16 = 0x11;
pub(crate) const NFNL_SUBSYS_NFTABLES: u16 = 10;

pub(crate) const NFT_MSG_NEWTABLE: u16 = 0;
pub(crate) const NFT_MSG_DELTABLE: u16 = 2;
pub(crate) const NFT_MSG_NEWCHAIN: u16 = 3;
pub(crate) const NFT_MSG_GETCHAIN: u16 = 4;
pub(crate) const NFT_MSG_DELCHAIN: u16 = 5;
pub(crate) const NFT_MSG_NEWRULE: u16 = 6;
pub(crate) const NFT_MSG_GETRULE: u16 = 7;
pub(crate) const NFT_MSG_DELRULE: u16 = 8;
pub(crate) const NFT_MSG_NEWSET: u16 = 9;
pub(crate) const NFT_MSG_NEWSETELEM: u16 = 12;
pub(crate) const NFT_MSG_GETSETELEM: u16 = 13;
pub(crate) const NFT_MSG_DELSETELEM: u16 = 14;
pub(crate) const NFT_MSG_GETGEN: u16 = 16;

pub(crate) const NFTA_TABLE_NAME: u16 = 1;
pub(crate) const NFTA_CHAIN_TABLE: u16 = 1;
pub(crate) const NFTA_CHAIN_NAME: u16 = 3;
pub(crate) const NFTA_CHAIN_HOOK: u16 = 4;
pub(crate) const NFTA_CHAIN_POLICY: u16 = 5;
pub(crate) const NFTA_CHAIN_TYPE: u16 = 7;
pub(crate) const NFTA_HOOK_DEV: u16 = 3;
pub(crate) const NFTA_HOOK_HOOKNUM: u16 = 1;
pub(crate) const NFTA_HOOK_PRIORITY: u16 = 2;
pub(crate) const NFTA_RULE_TABLE: u16 = 1;
pub(crate) const NFTA_RULE_CHAIN: u16 = 2;
pub(crate) const NFTA_RULE_HANDLE: u16 = 3;
pub(crate) const NFTA_RULE_EXPRESSIONS: u16 = 4;
pub(crate) const NFTA_RULE_POSITION: u16 = 6;
pub(crate) const NFTA_RULE_USERDATA: u16 = 7;
pub(crate) const NFTA_SET_TABLE: u16 = 1;
pub(crate) const NFTA_SET_NAME: u16 = 2;
pub(crate) const NFTA_SET_FLAGS: u16 = 3;
pub(crate) const NFTA_SET_KEY_TYPE: u16 = 4;
pub(crate) const NFTA_SET_KEY_LEN: u16 = 5;
pub(crate) const NFTA_SET_DATA_TYPE: u16 = 6;
pub(crate) const NFTA_SET_DATA_LEN: u16 = 7;
pub(crate) const NFTA_SET_ID: u16 = 10;
pub(crate) const NFTA_SET_USERDATA: u16 = 13;
pub(crate) const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
pub(crate) const NFTA_SET_ELEM_LIST_SET: u16 = 2;
pub(crate) const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
pub(crate) const NFTA_SET_ELEM_LIST_SET_ID: u16 = 4;
pub(crate) const NFTA_SET_ELEM_KEY: u16 = 1;
pub(crate) const NFTA_SET_ELEM_DATA: u16 = 2;
pub(crate) const NFTA_LIST_ELEM: u16 = 1;
pub(crate) const NFTA_DATA_VALUE: u16 = 1;
pub(crate) const NFTA_DATA_VERDICT: u16 = 2;
pub(crate) const NFTA_VERDICT_CODE: u16 = 1;
pub(crate) const NFTA_VERDICT_CHAIN: u16 = 2;
pub(crate) const NFTA_GEN_ID: u16 = 1;

/// Flags of a set. An anonymous set belongs to one rule. A constant set never changes. A map has a
/// value for each key.
pub(crate) const NFT_SET_ANONYMOUS: u32 = 0x1;
pub(crate) const NFT_SET_CONSTANT: u32 = 0x2;
pub(crate) const NFT_SET_MAP: u32 = 0x8;
/// The data type of maps whose values are verdicts.
pub(crate) const NFT_DATA_VERDICT: u32 = 0xffff_ff00;

pub(crate) const NF_DROP: i32 = 0;
pub(crate) const NF_ACCEPT: i32 = 1;
pub(crate) const NFT_GOTO: i32 = -4;

/// Hooks of the network stack.
pub(crate) const NF_INET_PRE_ROUTING: u32 = 0;
pub(crate) const NF_INET_FORWARD: u32 = 2;
pub(crate) const NF_INET_LOCAL_OUT: u32 = 3;
pub(crate) const NF_INET_POST_ROUTING: u32 = 4;

/// Type ids for the keys and values of a set. The kernel ignores these ids, but the program `nft`
/// needs them to print the set. A type with several fields uses six bits for the id of each field.
pub(crate) const TYPE_INTEGER: u32 = 4;
pub(crate) const TYPE_PORTS_KEY: u32 = (12 << 6) | 13;
pub(crate) const TYPE_ADDRESS_PORTS_KEY: u32 = (7 << 12) | TYPE_PORTS_KEY;
pub(crate) const TYPE_PORT_ADDRESS: u32 = (20 << 6) | 7;
pub(crate) const TYPE_PORT_ADDRESS6: u32 = (20 << 6) | 8;
pub(crate) const TYPE_PORT_HARDWARE: u32 = (20 << 6) | 9;
pub(crate) const TYPE_BACKEND: u32 = (7 << 6) | 13;

/// Returns the fixed part of a netfilter message: family IPv4, version 0, and the resource id.
pub(crate) fn head(resource: u16) -> [u8; 4] {
    let [high, low] = resource.to_be_bytes();
    [super::super::netlink::wire::AF_INET, 0, high, low]
}

/// Creates an nf_tables request of the IPv4 family.
pub(crate) fn message(kind: u16, flags: u16, attributes: &Attributes) -> Message {
    Message::new((NFNL_SUBSYS_NFTABLES << 8) | kind, flags, &head(0), attributes)
}

/// Creates the message that begins or ends a batch.
pub(crate) fn batch_boundary(kind: u16) -> Message {
    Message::new(kind, 0, &head(NFNL_SUBSYS_NFTABLES), &Attributes::new())
}

/// Encodes a verdict. Depending on `code`, the verdict accepts the packet, drops the packet, or
/// sends the packet to the chain called `chain`.
pub(crate) fn verdict(code: i32, chain: Option<&str>) -> Attributes {
    let verdict = Attributes::new().be32(NFTA_VERDICT_CODE, code.cast_unsigned());
    let verdict = match chain {
        Some(chain) => verdict.text(NFTA_VERDICT_CHAIN, chain),
        None => verdict,
    };
    Attributes::new().nest(NFTA_DATA_VERDICT, &verdict)
}

/// Encodes a value for an expression or a set element.
pub(crate) fn value(bytes: &[u8]) -> Attributes {
    Attributes::new().bytes(NFTA_DATA_VALUE, bytes)
}
