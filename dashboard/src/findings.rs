//! Shows problems on a page.

use maud::{Html, html};
use skep_problems::rules::{Finding, Offer, SHOWN_MAX};

use crate::actions::PageAction;
use crate::html::{prose, tone_icon};
use crate::view::ClusterView;

/// Shows problems, worst first.
pub(crate) fn list(view: &ClusterView<'_>, mut problems: Vec<Finding>) -> Html {
    problems.sort_by_key(|problem| problem.tone);
    html! {
        ul #problems .card hidden[problems.is_empty()] {
            @for problem in problems.iter().take(SHOWN_MAX) { (item(view, problem)) }
            @if problems.len() > SHOWN_MAX {
                li.empty { (problems.len() - SHOWN_MAX) " more. " code { "skep problems" } " prints all of them." }
            }
        }
    }
}

fn item(view: &ClusterView<'_>, problem: &Finding) -> Html {
    html! {
        li.problem.(problem.tone.class()) {
            (tone_icon(problem.tone))
            div { h3 { a href=(problem.url) { (problem.title) } } (reason(&problem.reason)) .muted.advice { (prose(&problem.advice)) } }
            .row { @for offer in &problem.offers { (button(view, offer)) } }
        }
    }
}

fn reason(text: &str) -> Html {
    let (cause, output) = text.split_once('\n').unwrap_or((text, ""));
    html! { (prose(cause)) @if !output.is_empty() { .output { pre { (output) } } } }
}

fn button(view: &ClusterView<'_>, offer: &Offer) -> Html {
    match offer {
        Offer::LastLogs { url } => html! { a.button href=(url) { "Last logs" } },
        Offer::Recover(node) => PageAction::Recover.button(view, node),
        Offer::UseCopy(service) => PageAction::UseCopy.button(view, service),
        Offer::StartEmpty(service) => PageAction::StartEmpty.button(view, service),
        Offer::Resume(service) => PageAction::Resume.button(view, service),
        Offer::Abort(service) => PageAction::Abort.button(view, service),
        Offer::Run(service) => PageAction::Run.button(view, service),
    }
}
