//! Implements the netlink message format: encodes requests and decodes replies.
//!
//! This module does no I/O. `netlink_socket.rs` exchanges the messages with the kernel. `wire.rs`
//! contains the constants of the kernel.
//!
//! A message has a 16-byte header, a fixed structure that depends on its type, and attributes. An
//! attribute has a length, a type and a payload, and is padded to four bytes. Attributes can be
//! nested. Integers in attributes have the machine's byte order, except for netfilter, which uses
//! network byte order. *Source:* netlink(7), rtnetlink(7), `linux/netlink.h`, `linux/rtnetlink.h`,
//! `linux/if_link.h`.
//!
//! **Why not a netlink crate?** This code is short: the same two hundred lines work for rtnetlink,
//! nf_tables and conntrack. It also needs no async runtime. There is no pure Rust crate for
//! nf_tables with a permissive licence.

mod decode;
mod encode;
pub(crate) mod wire;

pub(crate) use decode::{attribute, attributes, number, replies, text};
pub(crate) use encode::{Attributes, Message, netfilter_head};
