//! Encodes the requests that change a table.

use super::wire::*;
use super::{ChainHook, DataType, Expressions, SetSpec};
use crate::netlink::wire::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};
use crate::netlink::{Attributes, Message};

/// The table flags `OWNER` and `PERSIST`.
const OWNER_AND_PERSIST: u32 = 0x2 | 0x4;

/// Maximum number of set elements in one request. Each element has less than 100 bytes, so a
/// request stays below the limit of 64 KiB for an attribute.
const ELEMENTS_MAX: usize = 500;

/// The family of a table. Each variant has the number that the kernel uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableFamily {
    /// IPv4 and IPv6 packets.
    Inet = 1,
    /// IPv4 packets.
    Ip = 2,
    /// Frames of one device.
    Netdev = 5,
    /// Frames on bridges.
    Bridge = 7,
    /// IPv6 packets.
    Ip6 = 10,
}

impl TableFamily {
    /// Returns the name that the program `nft` uses.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Inet => "inet",
            Self::Ip => "ip",
            Self::Netdev => "netdev",
            Self::Bridge => "bridge",
            Self::Ip6 => "ip6",
        }
    }
}

/// Identifies a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableId {
    family: TableFamily,
    pub(crate) name: String,
}

impl TableId {
    pub(crate) fn new(family: TableFamily, name: impl Into<String>) -> Self {
        Self { family, name: name.into() }
    }

    /// Creates a request. In all requests, the first attribute is the name of the table.
    pub(super) fn request(&self, kind: u16, flags: u16, more: impl FnOnce(Attributes) -> Attributes) -> Message {
        message(kind, flags, &more(Attributes::new().text(NFTA_TABLE_NAME, &self.name))).with_family(self.family as u8)
    }

    /// Creates the table, unless it exists.
    pub(crate) fn add(&self) -> Message {
        self.request(NFT_MSG_NEWTABLE, NLM_F_CREATE, |list| list)
    }

    /// Creates a table that only the sending socket can change. The table stays, without an owner,
    /// after that socket is closed.
    pub(crate) fn add_owned(&self) -> Message {
        self.request(NFT_MSG_NEWTABLE, NLM_F_CREATE, |list| list.be32(NFTA_TABLE_FLAGS, OWNER_AND_PERSIST))
    }

    /// Removes the table and its contents. The requests succeed even if the table does not exist.
    pub(crate) fn remove(&self) -> Vec<Message> {
        vec![self.add(), self.request(NFT_MSG_DELTABLE, 0, |list| list)]
    }

    pub(crate) fn add_chain(&self, name: &str, hook: Option<&ChainHook>) -> Message {
        self.chain_request(NLM_F_CREATE, name, hook)
    }

    /// Creates a chain. Fails if another program has just created it, so that its policy stays.
    pub(crate) fn add_missing_chain(&self, name: &str, hook: &ChainHook) -> Message {
        self.chain_request(NLM_F_CREATE | NLM_F_EXCL, name, Some(hook))
    }

    fn chain_request(&self, flags: u16, name: &str, hook: Option<&ChainHook>) -> Message {
        self.request(NFT_MSG_NEWCHAIN, flags, |list| {
            let list = list.text(NFTA_CHAIN_NAME, name);
            let Some(ChainHook { kind, number, priority, device, accepts }) = hook else { return list };
            let place = Attributes::new().be32(NFTA_HOOK_HOOKNUM, *number);
            let place = place.be32(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
            let place = device.iter().fold(place, |place, device| place.text(NFTA_HOOK_DEV, device));
            list.nest(NFTA_CHAIN_HOOK, &place).be32(NFTA_CHAIN_POLICY, u32::from(*accepts)).text(NFTA_CHAIN_TYPE, kind)
        })
    }

    /// Removes all rules of a chain.
    pub(crate) fn empty_chain(&self, name: &str) -> Message {
        self.request(NFT_MSG_DELRULE, 0, |list| list.text(NFTA_RULE_CHAIN, name))
    }

    /// Removes a chain. No rule or map may refer to it.
    pub(crate) fn delete_chain(&self, name: &str) -> Message {
        self.request(NFT_MSG_DELCHAIN, 0, |list| list.text(NFTA_CHAIN_NAME, name))
    }

    /// Appends a rule to a chain.
    pub(crate) fn add_rule(&self, chain: &str, rule: &Expressions, comment: Option<&str>) -> Message {
        self.request(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, |list| with_rule(list, chain, rule, comment))
    }

    /// Inserts a rule after the rule with the handle `after`, or else at the start of the chain.
    pub(crate) fn insert_rule(&self, chain: &str, rule: &Expressions, comment: &str, after: Option<u64>) -> Message {
        let flags = if after.is_some() { NLM_F_CREATE | NLM_F_APPEND } else { NLM_F_CREATE };
        self.request(NFT_MSG_NEWRULE, flags, |list| {
            let list = with_rule(list, chain, rule, Some(comment));
            after.iter().fold(list, |list, handle| list.bytes(NFTA_RULE_POSITION, &handle.to_be_bytes()))
        })
    }

    pub(crate) fn delete_rule(&self, chain: &str, handle: u64) -> Message {
        self.request(NFT_MSG_DELRULE, 0, |list| {
            list.text(NFTA_RULE_CHAIN, chain).bytes(NFTA_RULE_HANDLE, &handle.to_be_bytes())
        })
    }

    /// Creates a set. A set with a `size` never grows, and holds at most that many elements.
    pub(crate) fn add_set(&self, set: impl Into<SetSpec>, size: Option<u32>) -> Message {
        let SetSpec { name, key, value, host_order, anonymous, timeout } = set.into();
        let flags = anonymous.map_or(0, |_| NFT_SET_ANONYMOUS | NFT_SET_CONSTANT)
            | value.map_or(0, |_| NFT_SET_MAP)
            | timeout.map_or(0, |_| NFT_SET_TIMEOUT | NFT_SET_EVAL);
        // The set's user data tells `nft` the byte order of the elements. Each user data entry has
        // a type, a length and a value.
        let host_order = (0..).zip(host_order).filter(|(_, is_host)| *is_host);
        let notes: Vec<u8> =
            host_order.flat_map(|(kind, _)| [kind, 4].into_iter().chain(1_u32.to_ne_bytes())).collect();
        self.request(NFT_MSG_NEWSET, NLM_F_CREATE, |list| {
            // The kernel requires an id also for a named set, but rules refer to such a set by
            // name.
            let list = list.text(NFTA_SET_NAME, &name).be32(NFTA_SET_ID, anonymous.unwrap_or(0));
            let list = list.be32(NFTA_SET_FLAGS, flags).be32(NFTA_SET_KEY_TYPE, key.0).be32(NFTA_SET_KEY_LEN, key.1);
            let list = if notes.is_empty() { list } else { list.bytes(NFTA_SET_USERDATA, &notes) };
            let millis = timeout.map(|time| (time.as_secs() * 1_000).to_be_bytes());
            let list = millis.iter().fold(list, |list, millis| list.bytes(NFTA_SET_TIMEOUT, millis));
            let description = size.map(|size| Attributes::new().be32(NFTA_SET_DESC_SIZE, size));
            let list = description.iter().fold(list, |list, description| list.nest(NFTA_SET_DESC, description));
            value
                .iter()
                .fold(list, |list, value| list.be32(NFTA_SET_DATA_TYPE, value.0).be32(NFTA_SET_DATA_LEN, value.1))
        })
    }

    pub(crate) fn delete_set(&self, set: impl Into<SetSpec>) -> Message {
        self.request(NFT_MSG_DELSET, 0, |list| list.text(NFTA_SET_NAME, &set.into().name))
    }

    /// Adds pairs of a key and a value to a set. A plain set ignores the values.
    pub(crate) fn add_elements(
        &self,
        set: impl Into<SetSpec>,
        elements: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Vec<Message> {
        let set = set.into();
        let encode = |key: &[u8], data: &[u8]| match set.value {
            Some(DataType::CHAIN) => {
                element(key).nest(NFTA_SET_ELEM_DATA, &verdict(NFT_GOTO, Some(&String::from_utf8_lossy(data))))
            }
            Some(_) => element(key).nest(NFTA_SET_ELEM_DATA, &value(data)),
            None => element(key),
        };
        let elements = elements.into_iter().map(|(key, data)| encode(key.as_ref(), data.as_ref()));
        self.element_lists((NFT_MSG_NEWSETELEM, NLM_F_CREATE), &set, elements)
    }

    pub(crate) fn delete_elements(
        &self,
        set: impl Into<SetSpec>,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Vec<Message> {
        self.element_lists((NFT_MSG_DELSETELEM, 0), &set.into(), keys.into_iter().map(|key| element(key.as_ref())))
    }

    fn element_lists(
        &self,
        (kind, flags): (u16, u16),
        set: &SetSpec,
        elements: impl Iterator<Item = Attributes>,
    ) -> Vec<Message> {
        let encode = |chunk: &[Attributes]| {
            let all = chunk.iter().fold(Attributes::new(), |all, element| all.nest(NFTA_LIST_ELEM, element));
            self.request(kind, flags, |list| {
                let list = list.text(NFTA_SET_ELEM_LIST_SET, &set.name).nest(NFTA_SET_ELEM_LIST_ELEMENTS, &all);
                set.anonymous.into_iter().fold(list, |list, id| list.be32(NFTA_SET_ELEM_LIST_SET_ID, id))
            })
        };
        elements.collect::<Vec<_>>().chunks(ELEMENTS_MAX).map(encode).collect()
    }
}

fn element(key: &[u8]) -> Attributes {
    Attributes::new().nest(NFTA_SET_ELEM_KEY, &value(key))
}

/// Adds the attributes of a rule. `nft` and `iptables` show the user data of a rule as a comment.
fn with_rule(list: Attributes, chain: &str, rule: &Expressions, comment: Option<&str>) -> Attributes {
    let list = list.text(NFTA_RULE_CHAIN, chain).nest(NFTA_RULE_EXPRESSIONS, rule.attributes());
    let Some(text) = comment else { return list };
    let length = u8::try_from(text.len() + 1).unwrap_or(u8::MAX);
    let kept = &text.as_bytes()[..usize::from(length - 1)];
    list.bytes(NFTA_RULE_USERDATA, &[&[0, length], kept, &[0]].concat())
}
