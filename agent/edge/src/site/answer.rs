//! Answers the request of a client: finds its route, applies the rules in their order, and delivers it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::header::{ACCESS_CONTROL_REQUEST_METHOD, AUTHORIZATION, LOCATION, ORIGIN, SET_COOKIE, USER_AGENT};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use hyper::body::{Body, Incoming};
use parking_lot::RwLock;

use super::compress::{self, GzipStream};
use super::forward_auth::AuthVerdict;
use super::forwarded::{ClientSocket, ProxyDuty, RequestOrigin};
use super::journal::{JournalEntry, TalliedRequest};
use super::pages;
use super::table::{RouteAction, RouteRules, SiteRoute, SiteTable};
use crate::refusal::EdgeRefusal;
use crate::tls::canonical_host;
use crate::upstream::{Delivery, ReplyBody, RequestHead, Upload, UpstreamDirectory, VersionReply};
use crate::{AccessQuery, EdgeConfig, EdgeError, EdgeOptions, NotedRecord, RouteCounts, ServiceCounters};

/// The edge answers this path itself with the status 200, for any host or none.
pub const PING_PATH: &str = "/.well-known/skep/ping";

const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// All routes with their tasks.
pub(crate) struct Sites {
    table: RwLock<SiteTable>,
    pub(crate) upstreams: UpstreamDirectory,
    /// If a service has so many open requests, further ones get the status 503.
    requests_max: usize,
}

/// A response, with the values that its body needs.
#[derive(Default)]
pub(crate) struct SiteResponse {
    pub(crate) response: Response<ReplyBody>,
    pub(crate) entry: Option<JournalEntry>,
    /// The longest silence of both bodies together.
    pub(crate) timeout: Option<(Duration, Upload)>,
    pub(crate) gzip: Option<Box<GzipStream>>,
}

/// A request that has a route.
struct RoutedRequest {
    route: Arc<SiteRoute>,
    head: RequestHead,
    origin: RequestOrigin,
    entry: JournalEntry,
    declared_size: u64,
    has_body: bool,
    upload: Upload,
}

impl Sites {
    pub(crate) fn new(requests_max: usize) -> Self {
        Self { table: RwLock::default(), upstreams: UpstreamDirectory::default(), requests_max }
    }

    pub(crate) fn configure(
        &self,
        config: &EdgeConfig,
        options: &EdgeOptions,
        stopped: &[String],
        problems: &mut Vec<EdgeError>,
    ) {
        self.upstreams.configure(config, options, stopped, problems);
        let mut table = self.table.read().successor(config, options, &self.upstreams, problems);
        // The old table is freed outside the lock.
        std::mem::swap(&mut *self.table.write(), &mut table);
    }

    pub(crate) fn trusts(&self, address: IpAddr) -> bool {
        self.table.read().proxies.trusted.contains(address)
    }

    pub(crate) fn proxy_duty(&self, address: IpAddr) -> ProxyDuty {
        self.table.read().proxies.duty_of(address)
    }

    /// Logs a request that the parser has refused. `host` is the name in the TLS handshake, or empty.
    pub(crate) fn log_unreadable(&self, socket: &ClientSocket, host: &str, refusal: EdgeRefusal) {
        let mut entry = JournalEntry::new(self.table.read().journal_of(host), socket.address, ["-", host, ""]);
        entry.facts.refusal = Some(refusal);
        entry.count(refusal.status().as_u16());
    }

    pub(crate) fn counters(&self) -> BTreeMap<String, ServiceCounters> {
        self.table.read().journals.iter().map(|(service, journal)| (service.clone(), journal.counters())).collect()
    }

    pub(crate) fn route_counts(&self) -> BTreeMap<String, RouteCounts> {
        self.table.read().tallies.iter().map(|(key, tally)| (key.clone(), tally.counts())).collect()
    }

    /// Returns the requests that hang. Each has the time at which its task got it.
    pub(crate) fn hanging(&self) -> Vec<NotedRecord> {
        self.table.read().tallies.values().flat_map(|tally| tally.hanging()).collect()
    }

    /// Removes the failed and slow requests of each service, and returns them.
    pub(crate) fn take_failed(&self) -> BTreeMap<String, (Vec<NotedRecord>, u64)> {
        let table = self.table.read();
        let all = table.journals.iter().map(|(service, journal)| (service.clone(), journal.take_failed(service)));
        all.filter(|(_, (records, _))| !records.is_empty()).collect()
    }

    /// Returns the selected records before the time `end`, in any order.
    pub(crate) fn access_log(&self, query: &AccessQuery, end: SystemTime) -> Vec<NotedRecord> {
        let table = self.table.read();
        let selected =
            table.journals.iter().filter(|(name, _)| query.services.as_ref().is_none_or(|it| it.contains(name)));
        selected.flat_map(|(service, journal)| journal.records(service, query, end)).collect()
    }

    pub(crate) async fn answer(&self, request: Request<Incoming>, socket: &ClientSocket) -> SiteResponse {
        let mut request = match self.route(request, socket) {
            ControlFlow::Continue(request) => request,
            ControlFlow::Break(response) => return response,
        };
        let route = Arc::clone(&request.route);
        let rules = match &route.action {
            RouteAction::Serve(rules) => rules,
            RouteAction::RedirectTo(host) => {
                return finish(request.redirect(host), request.entry, &request.head.headers);
            }
            RouteAction::Invalid => return finish(Err(EdgeRefusal::BadRoute), request.entry, &request.head.headers),
        };
        request.entry.tallied = rules.pause.is_none().then(|| TalliedRequest {
            tally: Arc::clone(&rules.tally),
            user_agent: request.head.headers.get(USER_AGENT).filter(|_| request.head.method.is_safe()).cloned(),
            may_hang: request.upload.is_small(),
        });
        let mut answer = finish(self.serve(&mut request, rules).await, request.entry, &request.head.headers);
        let headers = answer.response.headers_mut();
        for (name, value) in &rules.headers {
            drop(if value.is_empty() { headers.remove(name) } else { headers.insert(name, value.clone()) });
        }
        pages::forbid_caching_of_failure(&mut answer.response);
        answer.gzip = compress::begin(rules.compress, &request.head, &mut answer.response);
        answer.timeout = rules.timeout.map(|limit| (limit, request.upload));
        answer
    }

    fn route(&self, request: Request<Incoming>, socket: &ClientSocket) -> ControlFlow<SiteResponse, RoutedRequest> {
        let table = self.table.read();
        let (parts, body) = request.into_parts();
        let uri = parts.uri.clone();
        let path = uri.path();
        let challenge = path.strip_prefix(CHALLENGE_PATH).and_then(|token| table.challenges.get(token));
        let ping =
            if table.is_isolated { (StatusCode::SERVICE_UNAVAILABLE, "cut off") } else { (StatusCode::OK, "ok") };
        let fixed = challenge.map(|text| (StatusCode::OK, text.as_str())).or((path == PING_PATH).then_some(ping));
        if let Some((status, text)) = fixed {
            let response = pages::text(status, text.to_owned());
            return ControlFlow::Break(SiteResponse { response, ..SiteResponse::default() });
        }
        let method = parts.method.clone();
        let origin = RequestOrigin::new(socket, &parts.headers, &table.proxies);
        let head = if is_too_large(&parts) { Err(EdgeRefusal::LargeHead) } else { RequestHead::new(parts) };
        let host = head.as_ref().map(|head| canonical_host(head.authority.host())).unwrap_or_default();
        let found = head.and_then(|head| Ok((head, table.find(&host, path)?)));
        let journal = found.as_ref().map_or(&table.unrouted, |(_, route)| &route.journal);
        let entry = JournalEntry::new(journal, origin.address, [method.as_str(), &host, path]);
        let (head, route) = match found {
            Ok(found) => found,
            Err(refusal) => return ControlFlow::Break(finish(Err(refusal), entry, &HeaderMap::new())),
        };
        let declared_size = body.size_hint().lower();
        let limit = if let RouteAction::Serve(rules) = &route.action { rules.max_body } else { None };
        ControlFlow::Continue(RoutedRequest {
            route,
            head,
            origin,
            entry,
            declared_size,
            has_body: !body.is_end_stream(),
            upload: Upload::new(body, limit),
        })
    }

    async fn serve(&self, request: &mut RoutedRequest, rules: &RouteRules) -> Result<Response<ReplyBody>, EdgeRefusal> {
        if rules.allow.iter().any(|allow| !allow.contains(request.origin.address)) {
            return Err(EdgeRefusal::NotAllowed);
        }
        if !request.origin.is_https && request.route.https_port.is_some() {
            return request.redirect(request.head.authority.host());
        }
        if let Some(pause) = &rules.pause {
            request.entry.facts.refusal = Some(EdgeRefusal::Paused);
            return Ok(pause.response(&request.head.headers));
        }
        if rules.max_body.is_some_and(|limit| request.declared_size > limit) {
            return Err(EdgeRefusal::TooLarge);
        }
        if request.entry.open_before >= self.requests_max {
            return Err(EdgeRefusal::Overloaded);
        }
        if !(rules.allow_preflight && request.is_preflight()) {
            for passwords in &rules.passwords {
                passwords.check(request.head.headers.get(AUTHORIZATION), request.origin.address).await?;
            }
        }
        if rules.hide_password && !rules.passwords.is_empty() {
            request.head.headers.remove(AUTHORIZATION);
        }
        let RoutedRequest { head, origin, entry, upload, .. } = request;
        origin.set_headers(head);
        let directory = &self.upstreams;
        let mut cookies = Vec::new();
        for gate in &rules.gates {
            match Box::pin(gate.check(head, directory)).await? {
                AuthVerdict::Pass(renewed) => cookies.extend(renewed),
                AuthVerdict::Deny(response) => return Ok(*response),
            }
        }
        entry.visit = Some(rules.group.visits.begin());
        let affinity = rules.sticky.as_ref().and_then(|sticky| sticky.read(&head.headers));
        let (group, timeout) = (&*rules.group, rules.timeout);
        let trace = &entry.trace;
        let mut from_version = None;
        if let Some(versions) = &rules.versions {
            let delivery = Delivery { directory, group, head, upload, affinity, timeout, trace };
            from_version = Box::pin(entry.watch(versions.deliver(&delivery))).await?;
        }
        let VersionReply { mut reply, is_repeat } = match from_version {
            Some(reply) => reply,
            None => {
                rules.stripped_prefix.iter().try_for_each(|prefix| head.strip_prefix(prefix))?;
                let delivery = Delivery { directory, group, head, upload, affinity, timeout, trace };
                let reply = entry.watch(delivery.run()).await?;
                VersionReply { reply, is_repeat: false }
            }
        };
        let sticky = rules.sticky.as_ref().filter(|_| !is_repeat);
        cookies.extend(sticky.and_then(|sticky| sticky.renewal(affinity, &reply, origin.is_https)));
        for cookie in cookies {
            reply.response.headers_mut().append(SET_COOKIE, cookie);
        }
        entry.facts.task = Some(reply.task);
        Ok(reply.response)
    }
}

impl RoutedRequest {
    /// Returns whether a browser asks for the rules of CORS. It sends no password with this question.
    fn is_preflight(&self) -> bool {
        let RequestHead { method, headers, upgrade, .. } = &self.head;
        *method == Method::OPTIONS
            && headers.contains_key(ORIGIN)
            && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
            && upgrade.is_none()
            && !self.has_body
    }

    /// Sends the client to the same path on a host, with HTTPS if the route has it.
    fn redirect(&self, host: &str) -> Result<Response<ReplyBody>, EdgeRefusal> {
        let called = self.head.authority.port_u16();
        // The edge's ports are not the public ones behind a balancer, or if the client has called port 80.
        let is_direct = !self.origin.is_proxied && called.is_some_and(|port| port != 80);
        let (scheme, port) = match self.route.https_port {
            _ if self.origin.is_https => ("https", called),
            Some(port) => ("https", (port != 443 && is_direct).then_some(port)),
            None => ("http", called),
        };
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        let location = format!("{scheme}://{host}{port}{}", self.head.target);
        // Old clients know only 301, but it turns other methods into GET.
        let is_read = matches!(self.head.method, Method::GET | Method::HEAD);
        let status = if is_read { StatusCode::MOVED_PERMANENTLY } else { StatusCode::PERMANENT_REDIRECT };
        let response = Response::builder().status(status).header(LOCATION, location.into_bytes());
        response.body(ReplyBody::default()).map_err(|_| EdgeRefusal::BadPath)
    }
}

/// hyper checks the size only while a head is incomplete, so a last large read passes its limit.
fn is_too_large(head: &http::request::Parts) -> bool {
    let headers: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    headers + head.uri.path_and_query().map_or(0, |it| it.as_str().len()) > crate::upstream::HEAD_BYTES_MAX as usize
}

fn finish(
    result: Result<Response<ReplyBody>, EdgeRefusal>,
    mut entry: JournalEntry,
    request: &HeaderMap,
) -> SiteResponse {
    let response = result.unwrap_or_else(|refusal| {
        entry.facts.refusal = Some(refusal);
        pages::refusal(refusal, request)
    });
    entry.count(response.status().as_u16());
    SiteResponse { response, entry: Some(entry), timeout: None, gzip: None }
}
