//! Reads chains, rules and set elements from the kernel.

use std::io;

use super::wire::*;
use super::{Bytes, ChainHook, SetSpec, TableFamily, TableId};
use crate::netlink::{Attributes, attribute, attributes, text};
use crate::netlink_socket::{Socket, is_missing};

const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_META_KEY: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFT_META_IIFNAME: u32 = 6;
const NFTA_MATCH_NAME: u16 = 1;
const NFTA_MATCH_INFO: u16 = 3;
const NFT_RETURN: i32 = -5;

/// A chain that the kernel has listed. It may belong to another program's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedChain {
    /// Name of the nftables table.
    pub(crate) table: String,
    /// Name of the chain.
    pub(crate) name: String,
    /// The hook, or `None` for a chain that runs only when another chain jumps to it.
    pub(crate) hook: Option<ChainHook>,
}

/// A rule that the kernel has listed. It may belong to another program.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ListedRule {
    /// Name of the chain that contains the rule.
    pub(crate) chain: String,
    /// The number that the kernel gave to the rule.
    pub(crate) handle: u64,
    /// Comment of the rule. It is empty if the rule has no comment.
    pub(crate) comment: String,
    /// Name of the chain to which the rule jumps. It is empty if the rule does not jump.
    pub(crate) jumps_to: String,
    /// The bytes with which the rule compares the name of the input interface.
    pub(crate) input_name: Option<Bytes>,
    /// Whether the rule has more than a verdict, a counter and a comment.
    pub(crate) has_conditions: bool,
    /// Whether the verdict is to return to the calling chain.
    pub(crate) returns: bool,
}

/// Reads the kernel's change counter. This counter covers the changes of all tables.
pub(crate) fn read_generation(socket: &mut Socket) -> io::Result<u32> {
    let parse = |body: &[u8]| big(attribute(body.get(4..)?, NFTA_GEN_ID)?);
    Ok(socket.get(&message(NFT_MSG_GETGEN, 0, &Attributes::new()), parse)?.unwrap_or_default())
}

/// Lists the chains of all tables of a family.
pub(crate) fn read_chains(socket: &mut Socket, family: TableFamily) -> io::Result<Vec<ListedChain>> {
    socket.list(&message(NFT_MSG_GETCHAIN, 0, &Attributes::new()).with_family(family as u8), parse_chain)
}

impl TableId {
    pub(crate) fn has_chain(&self, socket: &mut Socket, name: &str) -> io::Result<bool> {
        let request = self.request(NFT_MSG_GETCHAIN, 0, |list| list.text(NFTA_CHAIN_NAME, name));
        Ok(socket.get(&request, |_| Some(()))?.is_some())
    }

    /// Lists the rules of the table, or the rules of one chain.
    pub(crate) fn read_rules(&self, socket: &mut Socket, chain: Option<&str>) -> io::Result<Vec<ListedRule>> {
        let with_chain = |list: Attributes| chain.iter().fold(list, |list, chain| list.text(NFTA_RULE_CHAIN, chain));
        socket.list(&self.request(NFT_MSG_GETRULE, 0, with_chain), |body| parse_rule(&self.name, body))
    }

    /// Lists the keys and values of a set. Returns `None` if the set does not exist.
    pub(crate) fn read_elements(
        &self,
        socket: &mut Socket,
        set: impl Into<SetSpec>,
    ) -> io::Result<Option<Vec<(Bytes, Bytes)>>> {
        let request = self.request(NFT_MSG_GETSETELEM, 0, |list| list.text(NFTA_SET_ELEM_LIST_SET, &set.into().name));
        match socket.list(&request, parse_elements) {
            Err(error) if is_missing(&error) => Ok(None),
            lists => Ok(Some(lists?.into_iter().flatten().collect())),
        }
    }
}

fn parse_chain(body: &[u8]) -> Option<ListedChain> {
    let list = body.get(4..)?;
    Some(ListedChain {
        table: text(attribute(list, NFTA_TABLE_NAME)?).to_owned(),
        name: text(attribute(list, NFTA_CHAIN_NAME)?).to_owned(),
        hook: attribute(list, NFTA_CHAIN_HOOK).and_then(|hook| parse_hook(hook, list)),
    })
}

fn parse_hook(hook: &[u8], chain: &[u8]) -> Option<ChainHook> {
    Some(ChainHook {
        kind: text(attribute(chain, NFTA_CHAIN_TYPE)?).to_owned(),
        number: big(attribute(hook, NFTA_HOOK_HOOKNUM)?)?,
        priority: big(attribute(hook, NFTA_HOOK_PRIORITY)?)?.cast_signed(),
        device: attribute(hook, NFTA_HOOK_DEV).map(|name| text(name).to_owned()),
        accepts: attribute(chain, NFTA_CHAIN_POLICY).and_then(big) == Some(1),
    })
}

/// Parses the body of a rule message. Returns `None` for a rule of another table.
fn parse_rule(table: &str, body: &[u8]) -> Option<ListedRule> {
    let list = body.get(4..).filter(|list| attribute(list, NFTA_TABLE_NAME).map(text) == Some(table))?;
    let expressions = attribute(list, NFTA_RULE_EXPRESSIONS).unwrap_or_default();
    let jump = |(_, expression)| verdict_chain(field(expression, "immediate", NFTA_IMMEDIATE_DATA)?);
    let each = || attributes(expressions).map(|(_, expression)| expression);
    let is_plain = |expression| {
        matches!(attribute(expression, NFTA_EXPR_NAME).map(text), Some("counter" | "immediate"))
            || iptables_comment(expression).is_some()
    };
    let own_comment = attribute(list, NFTA_RULE_USERDATA).and_then(comment);
    Some(ListedRule {
        chain: text(attribute(list, NFTA_RULE_CHAIN)?).to_owned(),
        handle: u64::from_be_bytes(*attribute(list, NFTA_RULE_HANDLE)?.first_chunk()?),
        comment: own_comment.or_else(|| each().find_map(iptables_comment).map(str::to_owned)).unwrap_or_default(),
        jumps_to: attributes(expressions).find_map(jump).unwrap_or_default().to_owned(),
        input_name: input_name(expressions).map(<[u8]>::to_vec),
        has_conditions: !each().all(is_plain),
        returns: each().find_map(verdict_code) == Some(NFT_RETURN),
    })
}

/// Returns the text of a comment that `iptables` has stored as an expression. Skep's own comments
/// take this form when `iptables-restore` loads a saved firewall.
fn iptables_comment(expression: &[u8]) -> Option<&str> {
    field(expression, "match", NFTA_MATCH_NAME).filter(|name| text(name) == "comment")?;
    field(expression, "match", NFTA_MATCH_INFO).map(text)
}

fn verdict_code(expression: &[u8]) -> Option<i32> {
    let verdict = attribute(field(expression, "immediate", NFTA_IMMEDIATE_DATA)?, NFTA_DATA_VERDICT)?;
    big(attribute(verdict, NFTA_VERDICT_CODE)?).map(u32::cast_signed)
}

/// Extracts the comment from a rule's user data. The user data is a list of type-length-value
/// entries. The entry of type 0 is the comment, which ends with a zero byte.
fn comment(data: &[u8]) -> Option<String> {
    let (&[kind, length], rest) = data.split_first_chunk::<2>()?;
    let payload = rest.get(..usize::from(length))?;
    if kind == 0 { Some(text(payload).to_owned()) } else { comment(&rest[payload.len()..]) }
}

fn input_name(expressions: &[u8]) -> Option<&[u8]> {
    let mut expressions = attributes(expressions).map(|(_, expression)| expression);
    expressions.find(|expression| field(expression, "meta", NFTA_META_KEY).and_then(big) == Some(NFT_META_IIFNAME))?;
    attribute(field(expressions.next()?, "cmp", NFTA_CMP_DATA)?, NFTA_DATA_VALUE)
}

/// Returns the attribute `kind` of an expression, if the expression is called `name`.
fn field<'a>(expression: &'a [u8], name: &str, kind: u16) -> Option<&'a [u8]> {
    attribute(expression, NFTA_EXPR_NAME).filter(|found| text(found) == name)?;
    attribute(attribute(expression, NFTA_EXPR_DATA)?, kind)
}

/// Returns the name of the chain in which a verdict continues.
fn verdict_chain(data: &[u8]) -> Option<&str> {
    attribute(attribute(data, NFTA_DATA_VERDICT)?, NFTA_VERDICT_CHAIN).map(text)
}

fn parse_elements(body: &[u8]) -> Option<Vec<(Bytes, Bytes)>> {
    let parse = |(_, element): (u16, &[u8])| {
        let key = attribute(attribute(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
        let data = attribute(element, NFTA_SET_ELEM_DATA).unwrap_or_default();
        let value = attribute(data, NFTA_DATA_VALUE).or(verdict_chain(data).map(str::as_bytes));
        Some((key.to_vec(), value.unwrap_or_default().to_vec()))
    };
    Some(attributes(attribute(body.get(4..)?, NFTA_SET_ELEM_LIST_ELEMENTS)?).filter_map(parse).collect())
}

fn big(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|b| u32::from_be_bytes(*b))
}

#[cfg(test)]
mod tests {
    use super::super::{INPUT_NAME, OUTPUT_NAME, rule};
    use super::*;

    #[test]
    fn input_interface_is_parsed_from_a_rule() {
        let parse = |table: &str, field| {
            let message = TableId::new(TableFamily::Inet, table).add_rule("c", &rule().equal(field, b"sk-"), None);
            let handle = Attributes::new().bytes(NFTA_RULE_HANDLE, &[0; 8]);
            parse_rule("firewalld", &[&message.to_bytes(0, 0)[16..], handle.as_bytes()].concat())?.input_name
        };
        assert_eq!(parse("firewalld", INPUT_NAME), Some(b"sk-".to_vec()));
        assert_eq!(parse("firewalld", OUTPUT_NAME), None);
        assert_eq!(parse("filter", INPUT_NAME), None);
    }
}
