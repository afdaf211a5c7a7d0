//! The routes of a configuration, prepared for requests.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue};

use super::forward_auth::AuthGate;
use super::forwarded::{FrontProxies, NetworkList};
use super::journal::ServiceJournal;
use super::pages::PausePage;
use super::passwords::PasswordList;
use super::path::{self, PathPrefix};
use super::sticky::StickyCookie;
use super::tally::RouteTally;
use crate::refusal::EdgeRefusal;
use crate::tls::{canonical_host, find_host};
use crate::upstream::{RouteVersions, TaskGroup, UpstreamDirectory};
use crate::{AccessRules, ChallengeAnswer, CompressionScope, EdgeConfig, EdgeError, EdgeOptions, EdgeRoute, PortRole};

#[derive(Default)]
pub(super) struct SiteTable {
    hosts: HashMap<String, Vec<(PathPrefix, Arc<SiteRoute>)>>,
    /// The answers for HTTP-01, by token.
    pub(super) challenges: HashMap<String, String>,
    pub(super) proxies: FrontProxies,
    pub(super) is_isolated: bool,
    /// The maintenance pages, by the host of a route.
    pauses: HashMap<String, Arc<PausePage>>,
    pub(super) journals: HashMap<String, Arc<ServiceJournal>>,
    /// The counters of the routes, by the keys of their upstreams.
    pub(super) tallies: HashMap<String, Arc<RouteTally>>,
    /// The journal of the requests without a route.
    pub(super) unrouted: Arc<ServiceJournal>,
    /// The lists by their text. The next table takes them over with their caches.
    passwords: HashMap<String, Arc<PasswordList>>,
}

pub(super) struct SiteRoute {
    pub(super) journal: Arc<ServiceJournal>,
    /// The port to which plain requests are redirected. With `None`, they are served.
    pub(super) https_port: Option<u16>,
    pub(super) action: RouteAction,
}

pub(super) enum RouteAction {
    Serve(Box<RouteRules>),
    RedirectTo(String),
    Invalid,
}

pub(super) struct RouteRules {
    pub(super) group: Arc<TaskGroup>,
    pub(super) versions: Option<Arc<RouteVersions>>,
    pub(super) stripped_prefix: Option<HeaderValue>,
    pub(super) tally: Arc<RouteTally>,
    /// A request must pass all of `allow`, `passwords` and `gates`.
    pub(super) allow: Vec<NetworkList>,
    pub(super) passwords: Vec<Arc<PasswordList>>,
    pub(super) hide_password: bool,
    pub(super) allow_preflight: bool,
    pub(super) pause: Option<Arc<PausePage>>,
    pub(super) compress: CompressionScope,
    /// The last one names the user.
    pub(super) gates: Vec<AuthGate>,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) sticky: Option<StickyCookie>,
    pub(super) timeout: Option<Duration>,
    pub(super) max_body: Option<u64>,
}

impl SiteTable {
    /// Builds the table that follows this one.
    pub(super) fn successor(
        &self,
        config: &EdgeConfig,
        options: &EdgeOptions,
        directory: &UpstreamDirectory,
        problems: &mut Vec<EdgeError>,
    ) -> Self {
        let mut table = Self { is_isolated: options.is_isolated, ..Self::default() };
        table.unrouted = table.journal("", self);
        match FrontProxies::new(config, options) {
            Ok(proxies) => table.proxies = proxies,
            Err(reason) => problems.push(EdgeError::Process { reason: format!("the trusted proxy {reason}") }),
        }
        for pause in &options.pauses {
            let page = Arc::new(PausePage::new(pause));
            table.pauses.extend(pause.hosts.iter().map(|host| (host.clone(), Arc::clone(&page))));
        }
        for challenge in &config.challenges {
            if let ChallengeAnswer::Http { token, key_authorization } = challenge {
                table.challenges.insert(token.clone(), key_authorization.clone());
            }
        }
        let https_port = config.listen.get(&PortRole::Https).map_or(443, |address| address.port());
        for route in &config.routes {
            let rules = table.rules(route, (config, options), directory, self);
            let action = rules.map(RouteAction::Serve).unwrap_or_else(|reason| {
                problems.push(EdgeError::Route { host: route.host.clone(), reason });
                RouteAction::Invalid
            });
            let journal = table.journal(&route.service, self);
            let https_port = (!route.plain_http).then_some(https_port);
            let mut add = |host: &str, prefix, action| {
                let routes = table.hosts.entry(canonical_host(host)).or_insert_with(|| Vec::with_capacity(1));
                routes.push((prefix, Arc::new(SiteRoute { journal: Arc::clone(&journal), https_port, action })));
            };
            add(&route.host, PathPrefix::of(route), action);
            for other in &route.redirect_from {
                add(other, PathPrefix::new("", false), RouteAction::RedirectTo(canonical_host(&route.host)));
            }
        }
        table.hosts.values_mut().for_each(|routes| routes.sort_by_key(|(prefix, _)| Reverse(prefix.text.len())));
        table.journals.values().for_each(|journal| journal.share_memory_with(table.journals.len()));
        table
    }

    fn journal(&mut self, service: &str, previous: &Self) -> Arc<ServiceJournal> {
        let inherited = || previous.journals.get(service).cloned().unwrap_or_default();
        Arc::clone(self.journals.entry(service.to_owned()).or_insert_with(inherited))
    }

    fn password_list(&mut self, text: &str, previous: &Self) -> Result<Arc<PasswordList>, String> {
        let list = match self.passwords.get(text).or(previous.passwords.get(text)) {
            Some(known) => Arc::clone(known),
            None => Arc::new(PasswordList::parse(text)?),
        };
        self.passwords.insert(text.to_owned(), Arc::clone(&list));
        Ok(list)
    }

    fn rules(
        &mut self,
        route: &EdgeRoute,
        (config, options): (&EdgeConfig, &EdgeOptions),
        directory: &UpstreamDirectory,
        previous: &Self,
    ) -> Result<Box<RouteRules>, String> {
        let prefix = PathPrefix::of(route);
        let stripped_prefix = prefix.is_stripped.then(|| HeaderValue::from_bytes(prefix.text.as_bytes())).transpose();
        let headers = route.headers.iter().map(|(name, value)| {
            added_header(name, value).ok_or_else(|| format!("the header {name:?} cannot be set to this value"))
        });
        let own = options.routes.get(&route.upstream).cloned().unwrap_or_default();
        let mut access = own.earlier_rules;
        access.push(AccessRules {
            allow: route.allow.clone(),
            basic_auth: route.basic_auth.clone(),
            forward_auth: route.forward_auth.clone(),
        });
        let allow = access.iter().filter(|it| !it.allow.is_empty()).map(|it| NetworkList::parse(&it.allow));
        let gates = access.iter().filter_map(|it| it.forward_auth.as_ref()).map(|it| AuthGate::new(it, directory));
        let passwords = access.iter().filter_map(|it| it.basic_auth.as_ref());
        let inherited = || previous.tallies.get(&route.upstream).cloned().unwrap_or_default();
        let tally = Arc::clone(self.tallies.entry(route.upstream.clone()).or_insert_with(inherited));
        Ok(Box::new(RouteRules {
            group: directory.group(&route.upstream),
            versions: directory.versions(&route.upstream),
            stripped_prefix: stripped_prefix.map_err(|_| "its path contains a control code")?,
            tally,
            allow: allow.collect::<Result<_, _>>()?,
            passwords: passwords.map(|text| self.password_list(&text.0, previous)).collect::<Result<_, _>>()?,
            hide_password: own.hide_password,
            allow_preflight: own.allow_preflight,
            pause: self.pauses.get(&route.host).cloned(),
            compress: own.compress,
            gates: gates.collect::<Result<_, _>>()?,
            headers: headers.collect::<Result<_, _>>()?,
            sticky: route.sticky.then(|| StickyCookie::new(&route.upstream, config)),
            timeout: route.timeout,
            max_body: route.max_body,
        }))
    }

    /// Returns the journal of the host's route with the shortest path.
    pub(super) fn journal_of(&self, host: &str) -> &Arc<ServiceJournal> {
        let route = find_host(&self.hosts, host).and_then(|routes| routes.last());
        route.map_or(&self.unrouted, |(_, route)| &route.journal)
    }

    /// Returns the route for a canonical host and a path.
    pub(super) fn find(&self, host: &str, path: &str) -> Result<Arc<SiteRoute>, EdgeRefusal> {
        let routes = find_host(&self.hosts, host).ok_or(EdgeRefusal::NoRoute)?;
        path::choose(routes, path).map(|(_, route)| Arc::clone(route))
    }
}

fn added_header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    let name: HeaderName = name.parse().ok()?;
    let frames_response = matches!(name.as_str(), "content-length" | "transfer-encoding" | "connection" | "upgrade");
    (!frames_response).then_some((name, value.as_bytes().try_into().ok()?))
}
