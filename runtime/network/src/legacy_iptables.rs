//! Reads and changes the table `filter` of legacy iptables, the variant without nf_tables.

use std::process::{Command, Stdio};
use std::{fs, io};

use crate::firewall::{FORWARD_CHAIN, FilterTable, FirewallEdit, INPUT_CHAIN, OwnRule, RELAY_MARK, TABLE, USER_CHAIN};
use crate::nftables::{IpVersion, ListedRule};

/// Returns the table, or `None` if the machine does not use it or lacks the program.
pub(crate) fn read(version: IpVersion) -> io::Result<Option<FilterTable>> {
    let file = if version == IpVersion::V4 { "ip_tables_names" } else { "ip6_tables_names" };
    // Read the file of this thread, because other threads can be in another namespace.
    let loaded = fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
    if !loaded.lines().any(|line| line == TABLE) {
        return Ok(None);
    }
    match run(version, &["-S"]) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        listing => Ok(Some(parse(&listing?))),
    }
}

/// Applies one edit. A rule is deleted by its content, because its position may have changed.
pub(crate) fn apply(version: IpVersion, edit: &FirewallEdit) -> io::Result<()> {
    let (verb, rule, position) = match edit {
        FirewallEdit::Insert(rule, after) => ("-I", rule, Some((after.unwrap_or(0) + 1).to_string())),
        FirewallEdit::Delete(rule, _) => ("-D", rule, None),
    };
    let (mark, comment) = (RELAY_MARK.to_string(), rule.comment());
    let (condition, target) = match rule {
        OwnRule::From(name) => (vec!["-i", name], "ACCEPT"),
        OwnRule::To(name) => (vec!["-o", name], "ACCEPT"),
        OwnRule::UserJump => (Vec::new(), USER_CHAIN),
        OwnRule::RelayJump => (vec!["-m", "mark", "--mark", &mark], USER_CHAIN),
    };
    let mut words = vec![verb, rule.chain()];
    words.extend(position.as_deref());
    words.extend(condition);
    words.extend(["-m", "comment", "--comment", &comment, "-j", target]);
    run(version, &words).map(drop)
}

fn run(version: IpVersion, arguments: &[&str]) -> io::Result<String> {
    let program = if version == IpVersion::V4 { "iptables-legacy" } else { "ip6tables-legacy" };
    let output = Command::new(program).args(["-w", "2"]).args(arguments).stdin(Stdio::null()).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Parses the output of `iptables -S`. The handle of a rule is its position in its chain.
pub(crate) fn parse(listing: &str) -> FilterTable {
    let mut rules = Vec::new();
    for chain in [FORWARD_CHAIN, INPUT_CHAIN, USER_CHAIN] {
        let start = format!("-A {chain} ");
        let lines = listing.lines().filter_map(|line| line.strip_prefix(&start));
        rules.extend(lines.zip(1..).map(|(text, handle)| parse_rule(chain, handle, text)));
    }
    FilterTable { has_user_chain: listing.lines().any(|line| line.strip_prefix("-N ") == Some(USER_CHAIN)), rules }
}

fn parse_rule(chain: &str, handle: u64, text: &str) -> ListedRule {
    let commented = text.split_once("-m comment --comment \"").and_then(|(before, rest)| {
        let (comment, after) = rest.split_once('"')?;
        Some((comment, format!("{before}{after}")))
    });
    let (comment, text) = commented.unwrap_or_else(|| ("", text.to_owned()));
    let words: Vec<&str> = text.split_whitespace().collect();
    let value = |option: &str| words.windows(2).find(|pair| pair[0] == option).map(|pair| pair[1]);
    ListedRule {
        chain: chain.to_owned(),
        handle,
        comment: comment.to_owned(),
        jumps_to: value("-j").unwrap_or_default().to_owned(),
        input_name: value("-i").map(|name| name.as_bytes().to_vec()),
        has_conditions: words.len() > 2,
        returns: value("-j") == Some("RETURN"),
    }
}
