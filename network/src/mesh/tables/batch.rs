//! Encodes table creation and table updates as batches of netlink requests.

use std::collections::BTreeMap;

use super::content::{Bytes, ContentChanges, TableContent};
use super::layout::{ChainHook, Set, TableFamily, TableLayout, VERDICT};
use super::rule::MeshRule;
use super::set_sizes::SetSizes;
use crate::netlink::wire::{NLM_F_APPEND, NLM_F_CREATE};
use crate::netlink::{Attributes, Message};
use crate::nftables::change::comment;
use crate::nftables::wire::{
    NFT_GOTO, NFT_MSG_DELCHAIN, NFT_MSG_DELRULE, NFT_MSG_DELSETELEM, NFT_MSG_DELTABLE, NFT_MSG_NEWCHAIN,
    NFT_MSG_NEWRULE, NFT_MSG_NEWSET, NFT_MSG_NEWSETELEM, NFT_MSG_NEWTABLE, NFT_SET_MAP, NFTA_CHAIN_HOOK,
    NFTA_CHAIN_NAME, NFTA_CHAIN_TYPE, NFTA_HOOK_DEV, NFTA_HOOK_HOOKNUM, NFTA_HOOK_PRIORITY, NFTA_LIST_ELEM,
    NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS, NFTA_RULE_USERDATA, NFTA_SET_DATA_LEN, NFTA_SET_DATA_TYPE,
    NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_KEY, NFTA_SET_ELEM_LIST_ELEMENTS, NFTA_SET_ELEM_LIST_SET, NFTA_SET_FLAGS,
    NFTA_SET_ID, NFTA_SET_KEY_LEN, NFTA_SET_KEY_TYPE, NFTA_SET_NAME, NFTA_SET_USERDATA, NFTA_TABLE_NAME, message,
    value, verdict,
};

const NFT_MSG_DELSET: u16 = 11;
const NFTA_SET_DESC: u16 = 9;
const NFTA_SET_DESC_SIZE: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;

/// The table flags `OWNER` and `PERSIST`. `OWNER` lets only the creating socket change the table.
/// `PERSIST` keeps the table, without an owner, after that socket is closed.
const OWNER_AND_PERSIST: u32 = 0x2 | 0x4;

/// Maximum number of set elements in one request. Each element has less than 100 bytes, so a
/// request stays below the limit of 64 KiB for an attribute.
const ELEMENTS_MAX: usize = 500;

/// Identifies a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableId {
    pub(crate) family: TableFamily,
    pub(crate) name: String,
}

/// The elements to add or to delete, by set. Elements to delete have no value.
type ElementLists<'a> = BTreeMap<Set, Vec<(&'a Bytes, Option<&'a Bytes>)>>;

impl TableId {
    /// Creates a request. In all requests, the first attribute is the name of the table.
    pub(super) fn request(&self, kind: u16, flags: u16, more: impl FnOnce(Attributes) -> Attributes) -> Message {
        message(kind, flags, &more(Attributes::new().text(NFTA_TABLE_NAME, &self.name))).with_family(self.family as u8)
    }

    /// Returns the requests that remove the table. The requests succeed even if the table does not
    /// exist.
    pub(crate) fn remove(&self) -> Vec<Message> {
        vec![self.request(NFT_MSG_NEWTABLE, NLM_F_CREATE, |list| list), self.request(NFT_MSG_DELTABLE, 0, |list| list)]
    }

    /// Returns the requests that replace the whole table.
    pub(crate) fn replace(
        &self,
        layout: &TableLayout,
        contents: &[&TableContent],
        sizes: &SetSizes,
        is_owned: bool,
    ) -> Vec<Message> {
        let flags = if is_owned { OWNER_AND_PERSIST } else { 0 };
        let mut batch = self.remove();
        batch.push(self.request(NFT_MSG_NEWTABLE, NLM_F_CREATE, |list| list.be32(NFTA_TABLE_FLAGS, flags)));
        batch.extend(self.update(&TableLayout::default(), layout, &[], sizes));
        let mut added = ElementLists::new();
        for content in contents {
            for (name, rule) in &content.chains {
                batch.extend([self.add_chain(name, None), self.add_rule(name, rule)]);
            }
            for (set, elements) in &content.elements {
                added.entry(*set).or_default().extend(elements.iter().map(|(key, value)| (key, Some(value))));
            }
        }
        batch.extend(self.elements(NFT_MSG_NEWSETELEM, &added));
        batch
    }

    /// Returns the requests that replace the layout `old` with `new` and apply `changes`. The
    /// requests are ordered so that no reference ever points to a missing object.
    pub(crate) fn update(
        &self,
        old: &TableLayout,
        new: &TableLayout,
        changes: &[&ContentChanges],
        sizes: &SetSizes,
    ) -> Vec<Message> {
        let (mut deleted, mut added) = (ElementLists::new(), ElementLists::new());
        for ((set, key), (before, after)) in changes.iter().flat_map(|changes| &changes.elements) {
            deleted.entry(*set).or_default().extend(before.as_ref().map(|_| (key, None)));
            added.entry(*set).or_default().extend(after.as_ref().map(|value| (key, Some(value))));
        }
        let mut batch: Vec<Message> =
            new.sets.difference(&old.sets).map(|set| self.add_set(*set, sizes.get(*set))).collect();
        let new_chains = new.chains.iter().filter(|(name, _)| !old.chains.contains_key(*name));
        batch.extend(new_chains.map(|(name, chain)| self.add_chain(name, chain.hook.as_ref())));
        // Skip the comparison if both layouts are the same object, which is the usual case.
        let compared = new.chains.iter().take_while(|_| !std::ptr::eq(old, new));
        for (name, chain) in compared.filter(|(name, chain)| old.chains.get(*name) != Some(chain)) {
            batch.push(self.empty_chain(name));
            batch.extend(chain.rules.iter().map(|rule| self.add_rule(name, rule)));
        }
        let mut unused: Vec<&str> = old.chains.keys().copied().filter(|name| !new.chains.contains_key(name)).collect();
        for (name, step) in changes.iter().flat_map(|changes| &changes.chains) {
            match step {
                (None, Some(rule)) => batch.extend([self.add_chain(name, None), self.add_rule(name, rule)]),
                (Some(_), Some(rule)) => batch.extend([self.empty_chain(name), self.add_rule(name, rule)]),
                (_, None) => unused.push(name),
            }
        }
        batch.extend(self.elements(NFT_MSG_DELSETELEM, &deleted));
        batch.extend(self.elements(NFT_MSG_NEWSETELEM, &added));
        batch.extend(
            unused.iter().map(|name| self.request(NFT_MSG_DELCHAIN, 0, |list| list.text(NFTA_CHAIN_NAME, name))),
        );
        let delete_set = |set: &Set| self.request(NFT_MSG_DELSET, 0, |list| list.text(NFTA_SET_NAME, &set.name()));
        batch.extend(old.sets.difference(&new.sets).map(delete_set));
        batch
    }

    fn add_set(&self, set: Set, size: Option<u32>) -> Message {
        let ((key_type, key_length), values) = set.types();
        // The set's user data tells `nft` the byte order of the elements. Each user data entry has
        // a type, a length and a value.
        let host_order = (0..).zip(set.host_order()).filter(|(_, is_host)| *is_host);
        let notes: Vec<u8> =
            host_order.flat_map(|(kind, _)| [kind, 4].into_iter().chain(1_u32.to_ne_bytes())).collect();
        self.request(NFT_MSG_NEWSET, NLM_F_CREATE, |list| {
            // The kernel requires a set id. Its value does not matter, because our rules refer to
            // sets by name.
            let list = list.text(NFTA_SET_NAME, &set.name()).be32(NFTA_SET_ID, 1);
            let list = list.be32(NFTA_SET_KEY_TYPE, key_type).be32(NFTA_SET_KEY_LEN, key_length);
            let list = if notes.is_empty() { list } else { list.bytes(NFTA_SET_USERDATA, &notes) };
            let description = size.map(|size| Attributes::new().be32(NFTA_SET_DESC_SIZE, size));
            let list = description.iter().fold(list, |list, description| list.nest(NFTA_SET_DESC, description));
            values.into_iter().fold(list, |list, (kind, length)| {
                list.be32(NFTA_SET_FLAGS, NFT_SET_MAP).be32(NFTA_SET_DATA_TYPE, kind).be32(NFTA_SET_DATA_LEN, length)
            })
        })
    }

    fn add_chain(&self, name: &str, hook: Option<&ChainHook>) -> Message {
        self.request(NFT_MSG_NEWCHAIN, NLM_F_CREATE, |list| {
            let list = list.text(NFTA_CHAIN_NAME, name);
            let Some(ChainHook { kind, number, priority, device }) = hook else { return list };
            let place = Attributes::new().be32(NFTA_HOOK_HOOKNUM, *number);
            let place = place.be32(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
            let place = device.iter().fold(place, |place, device| place.text(NFTA_HOOK_DEV, device));
            list.nest(NFTA_CHAIN_HOOK, &place).text(NFTA_CHAIN_TYPE, kind)
        })
    }

    fn empty_chain(&self, name: &str) -> Message {
        self.request(NFT_MSG_DELRULE, 0, |list| list.text(NFTA_RULE_CHAIN, name))
    }

    fn add_rule(&self, chain: &str, rule: &MeshRule) -> Message {
        self.request(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, |list| {
            let list = list.text(NFTA_RULE_CHAIN, chain).nest(NFTA_RULE_EXPRESSIONS, rule.expressions());
            list.bytes(NFTA_RULE_USERDATA, &comment(&rule.tag()))
        })
    }

    fn elements(&self, kind: u16, lists: &ElementLists<'_>) -> Vec<Message> {
        let flags = if kind == NFT_MSG_NEWSETELEM { NLM_F_CREATE } else { 0 };
        let chunks = lists.iter().flat_map(|(set, list)| list.chunks(ELEMENTS_MAX).map(|chunk| (*set, chunk)));
        let encode = |(set, chunk): (Set, &[(&Bytes, Option<&Bytes>)])| {
            let add = |all: Attributes, (key, data): &(&Bytes, Option<&Bytes>)| {
                all.nest(NFTA_LIST_ELEM, &element(set, key, *data))
            };
            let all = chunk.iter().fold(Attributes::new(), add);
            self.request(kind, flags, |list| {
                list.text(NFTA_SET_ELEM_LIST_SET, &set.name()).nest(NFTA_SET_ELEM_LIST_ELEMENTS, &all)
            })
        };
        chunks.map(encode).collect()
    }
}

fn element(set: Set, key: &[u8], data: Option<&Bytes>) -> Attributes {
    let element = Attributes::new().nest(NFTA_SET_ELEM_KEY, &value(key));
    match (set.types().1, data) {
        (Some(VERDICT), Some(chain)) => {
            element.nest(NFTA_SET_ELEM_DATA, &verdict(NFT_GOTO, Some(&String::from_utf8_lossy(chain))))
        }
        (Some(_), Some(bytes)) => element.nest(NFTA_SET_ELEM_DATA, &value(bytes)),
        _ => element,
    }
}
