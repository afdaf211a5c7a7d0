//! The command, limits, health check and variables of a service.

use std::time::Duration;

use maud::{Html, html};
use skep_common::duration::go_duration;
use skep_proto::pb;

use crate::html::{commas, facts, quote, shorten, size};
use crate::summary::ServiceSummary;
use crate::view::ClusterView;

/// Shows the settings. The managers have already hidden the values that the user may not see.
pub(super) fn section(view: &ClusterView<'_>, service: &ServiceSummary) -> Html {
    let container = &service.container;
    let task = service.spec.task.as_ref();
    let limits = resources(task.and_then(|task| task.limits));
    let has_command = !container.command.is_empty() || !container.args.is_empty();
    // The values are folded, so that a shared screen does not reveal passwords.
    let variables = html! { @if !container.env.is_empty() { details {
        summary {
            (commas(container.env.iter().filter_map(|variable| variable.split('=').next())))
            @if view.role() < pb::ApiRole::Deployer { small { " · the values need the role deployer" } }
        }
        @for variable in &container.env { pre { (shorten(variable)) } }
    } } };
    html! {
        h2 { "Settings" }
        (facts(&[
            ("Limits", html! { @if limits.is_empty() { "none" } @else { (commas(limits)) } }),
            ("Reservations", commas(resources(task.and_then(|task| task.reservations)))),
            ("User", html! { (container.user) }),
            ("Secrets", commas(container.secrets.iter().map(|file| &file.name))),
            ("Configs", commas(container.configs.iter().map(|file| &file.name))),
            ("Entrypoint", command_line(&container.command)),
            ("Command", html! { @if has_command { (command_line(&container.args)) } @else { "as in the image" } }),
            ("Health check", health_check(&container.health.clone().unwrap_or_default())),
            ("Variables", variables),
        ]))
    }
}

fn command_line(words: &[String]) -> Html {
    let quoted: Vec<String> = words.iter().map(|word| quote(word)).collect();
    html! { @if !words.is_empty() { pre { (shorten(&quoted.join(" "))) } } }
}

fn resources(resources: Option<pb::Resources>) -> Vec<String> {
    let pb::Resources { nano_cpus, memory_bytes, pids } = resources.unwrap_or_default();
    let all = [
        (nano_cpus, format!("{} CPUs", nano_cpus as f64 / 1e9)),
        (memory_bytes, size(memory_bytes)),
        (pids, format!("{pids} processes")),
    ];
    all.into_iter().filter(|(amount, _)| *amount > 0).map(|(_, text)| text).collect()
}

fn health_check(check: &pb::HealthCheck) -> Html {
    let test = match check.test.split_first() {
        None => html! { "as in the image " },
        Some((kind, _)) if kind == "NONE" => return html! { "none" },
        Some((kind, line)) if kind == "CMD-SHELL" => html! { pre { (shorten(&line.join(" "))) } },
        Some((_, words)) => command_line(words),
    };
    let times = [("every", check.interval_ms), ("timeout", check.timeout_ms), ("start period", check.start_period_ms)];
    let times = times.into_iter().filter(|(_, ms)| *ms > 0);
    let times = times.map(|(name, ms)| format!("{name} {}", go_duration(Duration::from_millis(ms))));
    let retries = (check.retries > 0).then(|| format!("{} retries", check.retries));
    html! { (test) small { (commas(times.chain(retries))) } }
}
