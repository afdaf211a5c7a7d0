//! Computes the batches of requests that create and update a table.

use std::collections::BTreeMap;

use super::content::{ContentChanges, TableContent};
use super::layout::{Set, TableLayout};
use super::listing::tag;
use super::set_sizes::SetSizes;
use crate::netlink::Message;
use crate::nftables::{Expressions, TableId};

/// Returns the requests that replace the whole table.
pub(crate) fn replace(
    table: &TableId,
    layout: &TableLayout,
    contents: &[&TableContent],
    sizes: &SetSizes,
    is_owned: bool,
) -> Vec<Message> {
    let mut batch = table.remove();
    batch.push(if is_owned { table.add_owned() } else { table.add() });
    batch.extend(update(table, &TableLayout::default(), layout, &[], sizes));
    for (name, rule) in contents.iter().flat_map(|content| &content.chains) {
        batch.extend([table.add_chain(name, None), add_rule(table, name, rule)]);
    }
    for (set, elements) in contents.iter().flat_map(|content| &content.elements) {
        batch.extend(table.add_elements(*set, elements));
    }
    batch
}

/// Returns the requests that replace the layout `old` with `new` and apply `changes`. The
/// requests are ordered so that no reference ever points to a missing object.
pub(crate) fn update(
    table: &TableId,
    old: &TableLayout,
    new: &TableLayout,
    changes: &[&ContentChanges],
    sizes: &SetSizes,
) -> Vec<Message> {
    let (mut deleted, mut added) = (BTreeMap::<Set, Vec<_>>::new(), BTreeMap::<Set, Vec<_>>::new());
    for ((set, key), (before, after)) in changes.iter().flat_map(|changes| &changes.elements) {
        deleted.entry(*set).or_default().extend(before.as_ref().map(|_| key));
        added.entry(*set).or_default().extend(after.as_ref().map(|value| (key, value)));
    }
    let mut batch: Vec<Message> =
        new.sets.difference(&old.sets).map(|set| table.add_set(*set, sizes.get(*set))).collect();
    let new_chains = new.chains.iter().filter(|(name, _)| !old.chains.contains_key(*name));
    batch.extend(new_chains.map(|(name, chain)| table.add_chain(name, chain.hook.as_ref())));
    // Skip the comparison if both layouts are the same object, which is the usual case.
    let compared = new.chains.iter().take_while(|_| !std::ptr::eq(old, new));
    for (name, chain) in compared.filter(|(name, chain)| old.chains.get(*name) != Some(chain)) {
        batch.push(table.empty_chain(name));
        batch.extend(chain.rules.iter().map(|rule| add_rule(table, name, rule)));
    }
    let mut unused: Vec<&str> = old.chains.keys().copied().filter(|name| !new.chains.contains_key(name)).collect();
    for (name, step) in changes.iter().flat_map(|changes| &changes.chains) {
        match step {
            (None, Some(rule)) => batch.extend([table.add_chain(name, None), add_rule(table, name, rule)]),
            (Some(_), Some(rule)) => batch.extend([table.empty_chain(name), add_rule(table, name, rule)]),
            (_, None) => unused.push(name),
        }
    }
    batch.extend(deleted.into_iter().flat_map(|(set, keys)| table.delete_elements(set, keys)));
    batch.extend(added.into_iter().flat_map(|(set, elements)| table.add_elements(set, elements)));
    batch.extend(unused.iter().map(|name| table.delete_chain(name)));
    batch.extend(old.sets.difference(&new.sets).map(|set| table.delete_set(*set)));
    batch
}

fn add_rule(table: &TableId, chain: &str, rule: &Expressions) -> Message {
    table.add_rule(chain, rule, Some(&tag(rule)))
}
