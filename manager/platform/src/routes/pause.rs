//! Decides which routes a pause concerns, and tells edges and users about it.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use skep_proto::model::route::plain_host;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, NodeId, NodeState, Service};
use skep_proto::pb::edge_item::Item;
use skep_proto::pb::{self, RouteState};

use crate::releases::Trials;
use crate::routes::EdgeReports;
use skep_manager_state::limits::{PAUSE_PAGE_BYTES_MAX, STACK_PAUSES_BYTES_MAX};
use skep_manager_state::store::{Change, State};

const PAGE_KIB_MAX: usize = PAUSE_PAGE_BYTES_MAX >> 10;

/// The ways in which a pause cannot begin or end.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PauseError {
    #[error("find a host or a stack with routes named {0:.300}; see `skep route ls`")]
    Unknown(String),
    #[error("pause {0}: give either a message or a page")]
    TwoTexts(String),
    #[error("pause {0}: its page has more than {PAGE_KIB_MAX} KiB; load large images from another host")]
    LargePage(String),
    #[error("pause {0}: the pauses of its stack have too many pages; pause the whole stack with one page")]
    ManyPages(String),
    #[error("resume {host}: its whole stack is paused; use `skep route resume {stack}`")]
    WholeStack { host: String, stack: String },
    #[error(
        "change the pause on node {0}: it has not answered; the change is stored, and the node follows when it can"
    )]
    LateNode(String),
}

/// A stack, or one of its hosts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PauseTarget {
    /// In lower case. Empty for the services outside of stacks.
    pub(crate) stack: String,
    /// Empty for the whole stack.
    host: String,
}

fn owner(service: &Service) -> String {
    stack_of(&service.spec.labels).unwrap_or_default().to_ascii_lowercase()
}

impl PauseTarget {
    /// Returns the stack with this name, or else the host. Either must have a route or a pause.
    pub(crate) fn find(state: &State, word: &str) -> Option<Self> {
        let stack = Some(word.to_ascii_lowercase()).filter(|stack| !stack.is_empty())?;
        if state.routed_services().any(|it| owner(it) == stack) || state.pauses().any(|it| it.stack == stack) {
            return Some(Self { stack, host: String::new() });
        }
        let host = Some(plain_host(word)).filter(|host| !host.is_empty())?;
        let routed = state.routes_in_use().find(|(_, route)| route.hosts().any(|it| it == host));
        let paused = || Some(state.pauses().find(|it| it.host == host)?.stack.clone());
        let stack = routed.map(|(service, _)| owner(service)).or_else(paused)?;
        Some(Self { stack, host })
    }

    /// Returns the routes that the target names, also through a host that is redirected to them.
    fn routes<'a>(&self, state: &'a State) -> Vec<&'a pb::HttpRoute> {
        let own = state.routes_in_use().filter(|(service, _)| owner(service) == self.stack).map(|(_, route)| route);
        own.filter(|route| self.host.is_empty() || route.hosts().any(|it| it == self.host)).collect()
    }

    fn hosts(&self, state: &State) -> BTreeSet<String> {
        self.routes(state).into_iter().map(|route| route.host.clone()).collect()
    }

    /// Returns the ends of all pauses of the stack, or of those under any name of the host.
    fn ends(&self, state: &State) -> Vec<Change> {
        let names: BTreeSet<&str> = self.routes(state).into_iter().flat_map(pb::HttpRoute::hosts).collect();
        let is_named = |host: &str| self.host.is_empty() || self.host == host || names.contains(host);
        let end = |pause: &pb::RoutePause| {
            let (stack, host) = (pause.stack.clone(), pause.host.clone());
            Change::SetRoutePause(Box::new(pb::RoutePause { stack, host, is_ended: true, ..Default::default() }))
        };
        state.pauses().filter(|it| it.stack == self.stack && is_named(&it.host)).map(end).collect()
    }
}

/// Returns the changes that end all pauses of a stack.
pub(crate) fn end_pauses(state: &State, stack: &str) -> Vec<Change> {
    PauseTarget { stack: stack.to_ascii_lowercase(), host: String::new() }.ends(state)
}

/// Returns the pause of a host, or of a name that is redirected to it, or else that of its stack.
fn pause_of<'a>(state: &'a State, stack: &str, host: &str) -> Option<&'a pb::RoutePause> {
    if !state.pauses().any(|it| !it.host.is_empty() && it.stack.eq_ignore_ascii_case(stack)) {
        return state.pause(stack, "");
    }
    let routes = state.routes_in_use().filter(|(_, route)| route.host == host);
    let redirected = routes.flat_map(|(_, route)| &route.redirect_from).map(String::as_str);
    [host].into_iter().chain(redirected).chain([""]).find_map(|name| state.pause(stack, name))
}

/// The changes of one call, and the hosts that they concern.
#[derive(Debug)]
pub(super) struct PausePlan {
    pub(super) changes: Vec<Change>,
    pub(super) hosts: Vec<String>,
}

/// Plans a pause, or another page for it.
pub(super) fn pause(state: &State, request: pb::PauseRoutesRequest, now: Moment) -> Result<PausePlan, PauseError> {
    let pb::PauseRoutesRequest { r#ref: word, message, page } = request;
    let Some(target) = PauseTarget::find(state, &word) else { return Err(PauseError::Unknown(word)) };
    if !message.is_empty() && !page.is_empty() {
        return Err(PauseError::TwoTexts(word));
    }
    if message.len().max(page.len()) > PAUSE_PAGE_BYTES_MAX {
        return Err(PauseError::LargePage(word));
    }
    let hosts = target.hosts(state).into_iter().collect();
    // The new page replaces those under the other names of a host.
    let mut changes = target.ends(state);
    changes.retain(|it| !target.host.is_empty() && matches!(it, Change::SetRoutePause(end) if end.host != target.host));
    let PauseTarget { stack, host } = target;
    let (same, others): (Vec<_>, Vec<_>) =
        state.pauses().filter(|it| it.stack == stack).partition(|it| it.host == host);
    if !host.is_empty() && others.iter().map(|it| it.encoded_len()).sum::<usize>() > STACK_PAUSES_BYTES_MAX {
        return Err(PauseError::ManyPages(word));
    }
    let since = same.first().map_or(now.0, |it| it.since);
    let pause = pb::RoutePause { stack, host, message, page, since, is_ended: false };
    changes.push(Change::SetRoutePause(Box::new(pause)));
    Ok(PausePlan { changes, hosts })
}

/// Plans the end of the pause of a host, or of all pauses of a stack.
pub(super) fn resume(state: &State, word: &str) -> Result<PausePlan, PauseError> {
    let target = PauseTarget::find(state, word).ok_or_else(|| PauseError::Unknown(word.to_owned()))?;
    if !target.host.is_empty() && state.pause(&target.stack, "").is_some() {
        return Err(PauseError::WholeStack { host: target.host, stack: target.stack });
    }
    let hosts = target.hosts(state).into_iter().filter(|host| pause_of(state, &target.stack, host).is_some());
    Ok(PausePlan { changes: target.ends(state), hosts: hosts.collect() })
}

/// Checks that each of the `public` nodes that may serve visitors has this generation of the table.
pub(super) fn check_edges(
    state: &State,
    public: &BTreeSet<NodeId>,
    reports: &EdgeReports,
    generation: u64,
) -> Result<(), PauseError> {
    let nodes = public.iter().filter_map(|id| state.node(*id));
    for node in nodes.filter(|it| it.status.state == NodeState::Ready || state.away_node(it.id).is_some()) {
        if reports.get(&node.id).is_none_or(|report| report.generation < generation) {
            return Err(PauseError::LateNode(node.description.hostname.clone()));
        }
    }
    Ok(())
}

/// Adds one item to the route table for each pause that concerns one of its routes.
pub(super) fn with_pauses(state: &State, mut items: BTreeMap<String, Item>) -> BTreeMap<String, Item> {
    let mut pauses = BTreeMap::new();
    for item in items.values().take_while(|_| state.pauses().next().is_some()) {
        if let Item::Route(served) = item
            && let Some((route, service)) = served.route.as_ref().zip(state.service_by_name(&served.service))
            && let Some(pause) = pause_of(state, &owner(service), &route.host)
        {
            let new =
                || pb::ServedPause { hosts: Vec::new(), message: pause.message.clone(), page: pause.page.clone() };
            let entry = pauses.entry(format!("pause {} {}", pause.stack, pause.host)).or_insert_with(new);
            entry.hosts.push(route.host.clone());
        }
    }
    items.extend(pauses.into_iter().map(|(key, pause)| (key, Item::Pause(pause))));
    items
}

/// Adds the pause to the description of a route.
pub(super) fn marked(state: &State, mut entry: pb::RouteEntry) -> pb::RouteEntry {
    let Some(route) = &entry.route else { return entry };
    let pause = pause_of(state, &entry.stack, &route.host);
    if entry.state() == RouteState::Ready
        && let Some(pause) = pause
    {
        let word = if pause.host.is_empty() { &pause.stack } else { &pause.host };
        let own = format!("{word} is paused, so visitors get the maintenance page until `skep route resume {word}`");
        entry.message = if entry.message.is_empty() { own } else { format!("{own}; {}", entry.message) };
    }
    entry.pause = pause.map(|it| pb::RoutePause {
        stack: it.stack.clone(),
        host: it.host.clone(),
        message: it.message.clone(),
        since: it.since,
        ..Default::default()
    });
    entry
}

#[cfg(test)]
mod tests;
