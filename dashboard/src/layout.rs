//! The frame around all pages, and the login page.

use maud::{DOCTYPE, Html, html};
use skep_common::terminal::escape_lines;
use skep_proto::pb::ApiRole;
use tonic::{Code, Status};

use crate::client::explain;
use crate::html::{Badge, badge, duration, icon, missing, now_ms, prose};
use crate::server::LoginMethod;
use crate::summary::word;
use crate::view::ClusterView;

/// The name, the path and the icon of each section.
const SECTIONS: [(&str, &str, &str); 14] = [
    ("Overview", "/", "M1.5 8h3l2-5 3 10 2-5h3"),
    ("Stacks", "/ui/stacks", "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3"),
    ("Services", "/ui/services", "M8 1.5l5.5 3.2v6.6L8 14.5l-5.5-3.2V4.7zM2.5 4.7 8 8l5.5-3.3M8 8v6"),
    ("Routes", "/ui/routes", "M2 8a6 6 0 0 0 12 0A6 6 0 0 0 2 8h12M8 2q-5 6 0 12 5-6 0-12"),
    ("Nodes", "/ui/nodes", "M2 2h12v5H2zM2 9h12v5H2zM4.5 4.5h1m-1 7h1"),
    ("Volumes", "/ui/volumes", "M3 4a5 2 0 0 0 10 0A5 2 0 0 0 3 4v8a5 2 0 0 0 10 0V4M3 8a5 2 0 0 0 10 0"),
    ("Backups", "/ui/backups", "M2.5 5.5A6 6 0 1 1 2 9M2 2v4h4M8 5v3l2 2"),
    ("Networks", "/ui/networks", "M6 2h4v3H6zM2 11h4v3H2zM10 11h4v3h-4zM8 5v3m-4 3V8h8v3"),
    ("Images", "/ui/images", "M2 3h12v3H2zM3 6v7h10V6M7 9h2"),
    ("Configs", "/ui/configs", "M3 2h7l3 3v9H3zM6 8h4m-4 3h4"),
    ("Secrets", "/ui/secrets", "M3 7h10v7H3zM5 7V5a3 3 0 0 1 6 0v2"),
    ("Timeline", "/ui/timeline", "M2 2v12h12M4.5 10.5l3-4 2 2 3.5-5"),
    ("Events", "/ui/events", "M9 2 3 9h5l-1 5 6-7H8z"),
    ("Audit log", "/ui/audit", "M8 2l5 2v4q0 4-5 6-5-2-5-6V4zM6 8l1.5 1.5L10 7"),
];

/// The parts of a page.
#[derive(Default)]
pub(crate) struct WebPage {
    pub title: String,
    /// Links to the pages above this one.
    pub parents: Html,
    pub state: Option<Badge>,
    pub actions: Html,
    /// The name and the path of each tab.
    pub tabs: Vec<(&'static str, String)>,
    pub body: Html,
    /// The browser does not refresh the page.
    pub is_static: bool,
}

impl WebPage {
    pub(crate) fn new(title: &str, body: Html) -> Self {
        Self { title: title.to_owned(), body, ..Self::default() }
    }

    fn of_error(status: &Status) -> Self {
        let title = match status.code() {
            Code::NotFound => "Not found",
            Code::PermissionDenied => "Not allowed",
            _ => "Not available",
        };
        // Each refresh would add a refusal to the audit log.
        Self { is_static: status.code() == Code::PermissionDenied, ..Self::new(title, missing(status)) }
    }
}

/// Returns the HTML of a page. Control codes in it become visible text.
pub(crate) fn page(view: &ClusterView<'_>, path: &str, page: &Result<WebPage, Status>) -> String {
    let page = match page {
        Ok(page) => page,
        Err(status) => &WebPage::of_error(status),
    };
    let body = html! {
        a.button.skip href="#main" { "Skip to the content" }
        (sidebar(view, path))
        .content {
            p #offline .banner.warning role="alert" hidden {
                strong { "The dashboard does not answer. " } "This data is " span aria-live="off" {} " old. Reconnecting…"
            }
            main #main data-live[!page.is_static] {
                div { (outage(view)) }
                small { (page.parents) }
                header.row.heading {
                    h1 { (page.title) }
                    @if let Some(state) = page.state { (badge(state)) }
                    .row.end { (page.actions) }
                }
                @if page.tabs.len() > 1 {
                    nav.tabs aria-label="Views" {
                        @for (name, target) in &page.tabs { a href=(target) aria-current=[(target == path).then_some("page")] { (name) } }
                    }
                }
                (page.body)
            }
        }
        dialog aria-labelledby="question" {}
        p #notice role="status" {}
    };
    escape_lines(&document(&page.title, &body).into_string())
}

fn outage(view: &ClusterView<'_>) -> Html {
    html! {
        @if let Some(status) = view.outage.get() {
            // Only an error of the connection has a source. It says nothing about the other managers.
            @let is_disconnected = std::error::Error::source(status).is_some();
            #outage .banner.warning {
                strong {
                    @if is_disconnected { "The dashboard cannot reach the swarm. " } @else { "The managers do not answer. " }
                    @if let Some(at) = view.stale_since() { "This data is " (duration(now_ms().saturating_sub(at))) " old." }
                }
                (prose(&explain(status)))
                p.muted {
                    @if !is_disconnected { "More than half of them must run and reach each other. " }
                    "This page reconnects by itself."
                }
            }
        }
    }
}

fn sidebar(view: &ClusterView<'_>, path: &str) -> Html {
    let path = path.replacen("/ui/tasks", "/ui/services", 1);
    let current = SECTIONS.iter().map(|section| section.1).rfind(|target| path.starts_with(target));
    html! {
        aside.sidebar {
            (brand())
            nav aria-label="Sections" {
                @for (name, target, shape) in SECTIONS {
                    @if target != "/ui/audit" || view.role() == ApiRole::Admin {
                        a href=(target) aria-current=[(current == Some(target)).then_some("true")] { (icon(shape)) (name) }
                    }
                }
            }
            footer.row {
                @if view.caller.rights.is_some() { small { (view.caller.name) " · " (word(view.role())) } }
                button #theme aria-label="Switch between light and dark" { (icon("M14 9.5A6 6 0 1 1 6.5 2 5.5 5.5 0 0 0 14 9.5z")) }
                button #logout { "Log out" }
            }
        }
    }
}

fn brand() -> Html {
    html! { a.brand href="/" { img src="/ui/assets/logo.svg" alt="" width="26" height="26"; "Skep" } }
}

pub(crate) fn login(method: &LoginMethod, issuers: &Html, reason: &str) -> Html {
    let (name, help) = match method {
        LoginMethod::Token => ("Token", "An admin creates one with `skep token create NAME --role viewer`"),
        LoginMethod::Code { .. } => {
            ("Login code", "Open the newest link that `skep dashboard` has printed, or enter its code")
        }
    };
    let is_alone = crate::html::is_empty(issuers);
    let body = html! {
        main.login { form.card.form method="post" action="/ui/login" {
            h1 { (brand()) }
            p.bad role="alert" { (reason) }
            (issuers)
            label { (name) input type="password" name="secret" autocomplete="current-password" required autofocus[is_alone]; }
            @if is_alone { .muted { (prose(help)) } }
            button.primary[is_alone] { "Log in" }
        } }
    };
    document("Log in", &body)
}

/// Returns a page that gives the session's key to the script, which then opens the overview.
pub(crate) fn logged_in(key: &str) -> Html {
    document("Logged in", &html! { main.login data-key=(key) { a href="/" { "Continue to the overview" } } })
}

fn document(title: &str, body: &Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Skep" }
                link rel="icon" href="/ui/assets/logo.svg";
                link rel="stylesheet" href="/ui/assets/style.css";
                script src="/ui/assets/theme.js" {}
                script type="module" src="/ui/assets/page.js" {}
            }
            body { (body) }
        }
    }
}
