//! The list of stacks, and the pages of one stack. The label of a service decides its stack, so
//! stacks from `docker stack deploy` appear too.

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all, try_join_all};
use maud::{Html, ToHtml, html};
use skep_proto::model::Allowance;
use skep_proto::model::confine::stack_word;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::pb;
use tonic::Status;

use super::{Tab, lists, routes, service, task};
use crate::actions::PageAction;
use crate::findings;
use crate::html::{
    Badge, Paging, ROWS_MAX, Tone, badge, bar, commas, duration, empty, encode, facts, link, missing, prose, table,
    time, url,
};
use crate::layout::WebPage;
use crate::summary::{ServiceSummary, revision_state};
use crate::view::ClusterView;
use crate::{chart, diff, logs, problems, rollback};

/// Maximum number of services for which a page makes one call each. A larger stack has no common
/// charts and differences; the pages of its services have them.
const SERVICES_MAX: usize = ROWS_MAX as usize;

/// Number of such calls at the same time.
const CALLS_MAX: usize = 16;

/// Maximum number of updates on a page, and of differences in a revision. Further ones are left out.
const DETAILS_MAX: usize = 10;

/// The page has this much of the end of a build's log, because it refreshes itself.
const LOG_BYTES_MAX: usize = 32 << 10;

#[derive(Default)]
struct StackSummary {
    services: Vec<ServiceSummary>,
    revisions: Vec<pb::StackRevision>,
    /// The follower of the stack, with only the branch of this stack.
    follower: Option<pb::Follower>,
}

impl StackSummary {
    fn confinement_word(&self) -> &'static str {
        let task = |service: &ServiceSummary| pb::TaskSpec {
            container: Some(service.container.clone()),
            ..service.spec.task.clone().unwrap_or_default()
        };
        stack_word(self.services.iter().map(task))
    }

    /// Returns the badge of a confined stack.
    fn confinement(&self) -> Html {
        let word = self.confinement_word();
        html! { @if word != "no" { " " (badge(Badge(Tone::Idle, if word == "yes" { "Confined" } else { "Partly confined" }))) } }
    }

    /// Returns the badge of a stack whose follower is paused.
    fn pause(&self) -> Html {
        html! { @if let Some(word) = self.pause_word() { " " (badge(Badge(Tone::Idle, word))) } }
    }

    fn running_commit(&self) -> &str {
        match self.follower.iter().flat_map(|it| &it.stacks).next() {
            Some(entry) if entry.has_service_rollback && entry.running_commit.is_empty() => "several",
            Some(entry) if !entry.running_commit.is_empty() => &entry.running_commit,
            _ => self.revisions.last().map_or("", |last| &last.commit),
        }
    }

    fn pause_word(&self) -> Option<&'static str> {
        self.follower.iter().flat_map(|it| &it.stacks).any(|entry| entry.pause.is_some()).then_some("Paused")
    }

    fn state(&self) -> Badge {
        match self.services.iter().map(|service| service.state().0).min() {
            _ if self.revisions.last().is_some_and(|last| last.state() == pb::StackState::Deploying) => {
                Badge(Tone::Busy, "Deploying")
            }
            Some(tone @ (Tone::Bad | Tone::Warning)) => Badge(tone, "Degraded"),
            Some(Tone::Busy) => Badge(Tone::Busy, "In progress"),
            _ if self.follower.iter().flat_map(|it| &it.stacks).any(pb::FollowedStack::has_failed) => {
                Badge(Tone::Warning, "Commit failed")
            }
            _ if self.services.iter().any(|service| service.is_asleep) => Badge(Tone::Idle, "Asleep"),
            Some(Tone::Good) => Badge(Tone::Good, "Running"),
            Some(Tone::Idle) | None => Badge(Tone::Idle, "Stopped"),
        }
    }

    /// Makes one read for each service.
    async fn read_each<'a, T>(
        &'a self,
        read: impl Fn(&'a str) -> BoxFuture<'a, Result<T, Status>>,
    ) -> Result<Vec<T>, Status> {
        if self.services.len() > SERVICES_MAX {
            return Err(Status::out_of_range(
                "this stack is large, so each service has its own charts and differences",
            ));
        }
        let mut all = Vec::new();
        for services in self.services.chunks(CALLS_MAX) {
            all.extend(try_join_all(services.iter().map(|service| read(&service.spec.name))).await?);
        }
        Ok(all)
    }
}

async fn read(view: &ClusterView<'_>) -> Result<BTreeMap<String, StackSummary>, Status> {
    let (services, revisions) = tokio::try_join!(view.services(), view.revisions())?;
    let mut stacks: BTreeMap<_, _> = revisions
        .into_iter()
        .map(|(name, revisions)| (name, StackSummary { revisions, ..Default::default() }))
        .collect();
    for service in services {
        if let Some(name) = service.stack() {
            stacks.entry(name.to_owned()).or_default().services.push(service);
        }
    }
    for mut follower in view.followers().await {
        let entries = std::mem::take(&mut follower.stacks);
        for entry in entries.into_iter().filter(|entry| entry.state() != pb::FollowState::Dormant) {
            let stack = stacks.entry(entry.stack.clone()).or_default();
            stack.follower = Some(pb::Follower { stacks: vec![entry], ..follower.clone() });
        }
    }
    Ok(stacks)
}

/// Shows the branch that a stack follows, and what has become of its newest commit.
async fn branch(view: &ClusterView<'_>, stack: &StackSummary, follower: &pb::Follower) -> Html {
    let Some(entry) = follower.stacks.first() else { return Html::default() };
    let log = view.follower_log(&entry.stack).await.unwrap_or_else(|| entry.log.clone());
    let log = &log[log.ceil_char_boundary(log.len().saturating_sub(LOG_BYTES_MAX))..];
    let is_open = entry.has_failed() || entry.state() == pb::FollowState::Deploying;
    let commit = html! {
        code { (entry.newest_commit()) } @if !entry.newest_author().is_empty() { " by " (entry.author) } ": " (entry.state_text())
    };
    let steering = html! {
        @if let Some(pause) = &entry.pause {
            (pause.reason()) " " (time(pause.at)) " " (PageAction::ResumeFollower.button(view, &pause.name))
        } @else { (PageAction::PauseFollower.button(view, &entry.stack)) }
        @if entry.is_open() || entry.wait.is_some() { " " (PageAction::CancelRelease.button(view, &entry.stack)) }
    };
    let is_confined =
        view.caller.rights.iter().flat_map(|it| &it.allowed).any(|it| *it == Allowance::Confined.to_string());
    let may_change = !is_confined || stack.services.is_empty() || stack.confinement_word() == "yes";
    let variables = html! {
        @for (place, name) in follower.variables().into_keys().enumerate() {
            @if place > 0 { ", " }
            code { (name) } @if entry.unreleased_variables.iter().any(|it| it == name) { " (not released)" }
        }
        @if may_change { " " (PageAction::SetVariable.button(view, &follower.name)) }
        @if may_change && !follower.variables().is_empty() { " " (PageAction::UnsetVariable.button(view, &follower.name)) }
    };
    facts(&[
        ("Follows", html! { (follower.spec().url) "#" (entry.branch) }),
        ("Last look", if follower.is_paused { "paused".to_html() } else { time(follower.looked_at) }),
        ("Newest commit", commit),
        ("Follower", steering),
        ("Variables", variables),
        ("Built on", follower.manager.to_html()),
        (
            "Log",
            html! { @if !log.is_empty() { details open[is_open] { summary { "Output" } .output { pre { (log) } } } } },
        ),
    ])
}

pub(super) async fn list(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let mut stacks: Vec<_> = read(view)
        .await?
        .into_iter()
        .filter(|(name, stack)| view.query.matches(&[name, stack.state().1, stack.pause_word().unwrap_or_default()]))
        .collect();
    stacks.sort_by_cached_key(|(_, stack)| stack.state().0.rank());
    let body = view.query.listing(
        ["Stack", "State", "Tasks", "Services", "Revision", "Commit", "Deployed"],
        stacks.iter(),
        |(name, stack)| {
            let sum = |count: fn(&ServiceSummary) -> u32| stack.services.iter().map(count).map(u64::from).sum::<u64>();
            let (ready, desired, last) =
                (sum(|service| service.ready), sum(|service| service.desired), stack.revisions.last());
            let tasks = html! { (bar(stack.state().0, ready, desired)) (ready) "/" (desired) };
            [
                link("stacks", name),
                html! { (badge(stack.state())) (stack.confinement()) (stack.pause()) },
                tasks,
                stack.services.len().to_html(),
                commas(last.map(|last| last.number)),
                stack.running_commit().to_html(),
                time(last.map_or(0, |last| last.created_at)),
            ]
        },
    );
    Ok(WebPage::new("Stacks", body))
}

pub(super) async fn show(view: &ClusterView<'_>, name: &str, tab: Tab) -> Result<WebPage, Status> {
    let stack = read(view).await?.remove(name).ok_or_else(|| Status::not_found(format!("there is no stack {name}")))?;
    let names: Vec<&str> = stack.services.iter().map(|service| service.spec.name.as_str()).collect();
    let body = match tab {
        Tab::Status => status(view, name, &stack).await,
        Tab::Logs if names.is_empty() => empty("this stack has no services"),
        Tab::Logs => logs::widget(&view.query, &names),
        Tab::History => history(view, name, &stack).await,
    };
    let target = rollback::target(&stack.revisions);
    let actions = target.map(|to| PageAction::RollbackStack.button_to(view, name, to)).unwrap_or_default();
    let actions = html! { (stack.confinement()) (stack.pause()) (actions) };
    let parents = html! { a href="/ui/stacks" { "Stacks" } };
    Ok(WebPage {
        parents,
        state: Some(stack.state()),
        actions,
        tabs: Tab::links("stacks", name),
        ..WebPage::new(name, body)
    })
}

async fn status(view: &ClusterView<'_>, name: &str, stack: &StackSummary) -> Html {
    let selection =
        pb::ListTasksRequest { service_labels: vec![format!("{NAMESPACE_LABEL}={name}")], ..Default::default() };
    let updating: Vec<_> = stack.services.iter().filter(|service| service.is_updating()).take(DETAILS_MAX).collect();
    let releases = Vec::from_iter(stack.revisions.iter().map(|it| (it.created_at, format!("Revision {}", it.number))));
    let (mut found, updates, usage, tasks, routes, volumes) = tokio::join!(
        problems::of_services(view, &stack.services, problems::SHOWN_MAX),
        join_all(updating.into_iter().map(|service| service::update(view, service))),
        stack.read_each(|service| view.usage(service).boxed()),
        task::section(view, selection),
        routes::section(view, &stack.services, &releases),
        lists::volumes_of(view, &stack.services),
    );
    found.extend(problems::of_stack(view, name, &stack.revisions).await);
    found.extend(problems::of_ended_recoveries(&view.recoveries().await, Some(name), &[]));
    stack.follower.iter().for_each(|follower| problems::add_follower(&mut found, follower));
    let followed = match &stack.follower {
        Some(follower) => branch(view, stack, follower).await,
        None => Html::default(),
    };
    html! {
        (findings::list(view, found))
        .grid hidden[updates.is_empty()] { @for update in &updates { (update) } }
        @if let Some(last) = stack.revisions.last() {
            (facts(&[
                ("Revision", html! { (last.number) ", deployed " (time(last.created_at)) }),
                ("Author", last.author.to_html()),
                ("Running commit", stack.running_commit().to_html()),
                ("Message", last.note.to_html()),
            ]))
        }
        (followed)
        (table(service::COLUMNS, stack.services.iter().take(SERVICES_MAX).map(service::row)))
        @if stack.services.len() > SERVICES_MAX {
            p.toolbar { a href={ "/ui/services?q=" (encode(name)) } { "All " (stack.services.len()) " services" } }
        }
        (usage.map_or_else(|status| missing(&status), |usage| chart::usage(&usage)))
        (routes)
        (volumes)
        (tasks)
    }
}

async fn history(view: &ClusterView<'_>, name: &str, stack: &StackSummary) -> Html {
    if stack.revisions.is_empty() {
        return empty("only `skep stack deploy` records revisions; each service has its own history");
    }
    let histories = stack.read_each(|service| view.history(service).boxed()).await;
    html! {
        @for (place, revision) in stack.revisions.iter().enumerate().rev() {
            @let next = stack.revisions.get(place + 1);
            section.card.padded {
                .row {
                    h3 { "Revision " (revision.number) }
                    (badge(revision_state(revision)))
                    small {
                        (time(revision.created_at))
                        @if !revision.author.is_empty() { " · by " (revision.author) }
                        @if !revision.commit.is_empty() { " · commit " code { (revision.commit) } }
                        @if revision.restores > 0 { " · restores revision " (revision.restores) }
                        @if revision.origin() == pb::StackOrigin::Found { " · records changes outside of deploys" }
                    }
                    small.end {
                        @if next.is_none() { "Current" }
                        @else if !matches!(revision.shown_state(), pb::StackState::Failed | pb::StackState::RolledBack) {
                            (PageAction::RollbackStack.button_to(view, name, revision.number))
                        }
                    }
                }
                @if !revision.note.is_empty() { p { strong { (revision.note) } } }
                (prose(&revision.summary))
                (prose(revision.message()))
                (changes(histories.as_deref().unwrap_or_default(), revision.created_at..next.map_or(u64::MAX, |next| next.created_at)))
            }
        }
        @if let Err(status) = &histories { (missing(status)) }
    }
}

/// Shows the versions of services that were stored in a period. The API has no specs of revisions.
fn changes(histories: &[Vec<pb::SpecRecord>], period: Range<u64>) -> Html {
    let mut pairs: Vec<_> = histories
        .iter()
        .flat_map(|records| records.windows(2))
        .filter(|pair| period.contains(&pair[1].created_at))
        .collect();
    pairs.sort_by_key(|pair| pair[1].created_at);
    html! {
        @for pair in pairs.iter().take(DETAILS_MAX) {
            @let name = pair[1].spec.as_ref().map_or("", |spec| &spec.name);
            @let delay = pair[1].created_at - period.start;
            small {
                a href={ (url("services", name)) "/history" } { (name) } ", version " (pair[1].spec_version)
                @if delay >= 1_000 { ", changed " (duration(delay)) " after this revision" }
            }
            (diff::between(&pair[0], &pair[1]))
        }
        @if pairs.len() > DETAILS_MAX { small { "The pages of the services have " (pairs.len() - DETAILS_MAX) " more changes." } }
    }
}
