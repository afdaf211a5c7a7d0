//! Divides the requests of a route between two versions of its service.
//!
//! A page and its hashed script can reach different versions. So a GET or HEAD that one version misses is
//! repeated once on the other. Both belong to one route, whose rules the request has passed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, StatusCode};
use parking_lot::Mutex;
use skep_common::request_path::path_pattern;

use super::deliver::Delivery;
use super::directory::UpstreamDirectory;
use super::group::{TaskGroup, tag};
use super::message::{RequestHead, TaskReply};
use crate::clock::uptime;
use crate::refusal::EdgeRefusal;
use crate::{RouteOptions, RouteVersion};

/// The places of the versions.
const EARLIER: usize = 0;
const NEWEST: usize = 1;

/// If the other version is silent for this time, the client gets the first response.
const REPEAT_TIME_MAX: Duration = Duration::from_secs(10);

/// A new task may answer only with 502 or 503 for this time, because it still starts. Probes judge it meanwhile.
const START_TIME_MAX: Duration = Duration::from_secs(60);

/// The versions take turns for each of so many groups of paths. Further paths share a group.
const PATH_GROUPS: u64 = 1_024;

/// The two versions of a route.
pub(crate) struct RouteVersions {
    versions: [ServedVersion; 2],
    /// The tags of the earlier version's tasks.
    earlier_tasks: Vec<u64>,
    repeats_errors: bool,
    /// Outlasts a new configuration with the same newest version.
    tally: Arc<VersionTally>,
}

struct ServedVersion {
    group: Arc<TaskGroup>,
    number: u64,
    stripped_prefix: Option<HeaderValue>,
    share: u64,
}

#[derive(Default)]
struct VersionTally {
    /// The next turn of each group of paths.
    turns: Mutex<HashMap<u64, u64>>,
    /// The time at which the start of each new task ends.
    starts: Mutex<HashMap<Arc<str>, Duration>>,
}

impl VersionTally {
    /// Returns the turn of a request. With one counter for all paths, a client that asks for two paths in turn
    /// would never show one of them to the newest version.
    fn take_turn(&self, head: &RequestHead) -> u64 {
        let group = tag(&format!("{} {}", head.method, path_pattern(head.target.path()))) % PATH_GROUPS;
        let mut turns = self.turns.lock();
        // Rare paths must not all begin with the same version.
        let first = turns.len() as u64;
        let next = turns.entry(group).or_insert(first);
        *next += 1;
        *next - 1
    }

    /// Notes the response of a new task.
    fn note_start(&self, result: &DeliveryResult) {
        let Ok(reply) = result else { return };
        let mut starts = self.starts.lock();
        let end = starts.entry(Arc::clone(&reply.task)).or_insert(uptime() + START_TIME_MAX);
        if !matches!(reply.response.status().as_u16(), 502 | 503) {
            *end = Duration::ZERO;
        }
    }

    /// Returns whether each new task that has got a request still starts.
    fn is_starting(&self) -> bool {
        self.starts.lock().values().min().is_some_and(|end| uptime() < *end)
    }
}

/// The response of one of the versions.
pub(crate) struct VersionReply {
    pub(crate) reply: TaskReply,
    /// A sticky session does not follow a repeat.
    pub(crate) is_repeat: bool,
}

type DeliveryResult = Result<TaskReply, EdgeRefusal>;

fn status(result: &DeliveryResult) -> StatusCode {
    result.as_ref().map_or_else(|refusal| refusal.status(), |reply| reply.response.status())
}

/// Returns whether a request can be sent twice.
fn is_read(request: &Delivery<'_>) -> bool {
    matches!(request.head.method, Method::GET | Method::HEAD) && request.upload.is_empty()
}

/// Returns whether a request for a script or a style sheet has got HTML, as from nginx's `try_files`.
fn is_page_for_asset(head: &RequestHead, result: &DeliveryResult) -> bool {
    let kind = result.as_ref().ok().and_then(|reply| reply.response.headers().get(CONTENT_TYPE));
    let is_asset = || {
        head.headers.get("sec-fetch-dest").is_some_and(|it| it == "script" || it == "style")
            || matches!(head.target.path().rsplit_once('.'), Some((_, "js" | "mjs" | "css")))
    };
    status(result) == StatusCode::OK && kind.is_some_and(|it| it.as_bytes().starts_with(b"text/html")) && is_asset()
}

fn is_miss(head: &RequestHead, result: &DeliveryResult) -> bool {
    status(result) == StatusCode::NOT_FOUND || status(result).is_server_error() || is_page_for_asset(head, result)
}

impl RouteVersions {
    /// Returns `None` if the route has one version.
    pub(super) fn new(route: &RouteOptions, directory: &UpstreamDirectory, previous: Option<&Self>) -> Option<Self> {
        let versions = route.versions.as_ref()?;
        let inherited = previous.filter(|it| it.versions[NEWEST].number == versions[NEWEST].number);
        let tally = inherited.map(|it| Arc::clone(&it.tally)).unwrap_or_default();
        let served = |version: &RouteVersion| ServedVersion {
            group: directory.group(&version.upstream),
            number: version.number,
            stripped_prefix: HeaderValue::from_bytes(version.stripped_prefix.as_bytes())
                .ok()
                .filter(|it| !it.is_empty()),
            share: version.share.into(),
        };
        let earlier_tasks = versions[EARLIER].tasks.iter().map(|id| tag(id)).collect();
        Some(Self {
            versions: versions.each_ref().map(served),
            earlier_tasks,
            repeats_errors: !route.is_unjudged,
            tally,
        })
    }

    /// Delivers a request whose path still has its prefix. Returns `None` if no version takes it at once.
    pub(crate) async fn deliver(&self, request: &Delivery<'_>) -> Result<Option<VersionReply>, EdgeRefusal> {
        let Some(first) = self.choose(request) else { return Ok(None) };
        for place in [first, 1 - first].into_iter().filter(|place| self.versions[*place].share > 0) {
            request.trace.lock().version = self.versions[place].number;
            if let Some(result) = self.send(place, request, request.timeout).await {
                return self.finish(place, request, result).await.map(Some);
            }
        }
        request.trace.lock().version = 0;
        Ok(None)
    }

    /// Chooses the version of the session. Otherwise, each task gets the same share.
    fn choose(&self, request: &Delivery<'_>) -> Option<usize> {
        let [earlier, newest] = &self.versions;
        let position = self.tally.take_turn(request.head).checked_rem(earlier.share + newest.share)?;
        if let Some(session) = request.affinity {
            return Some(if self.earlier_tasks.contains(&session.task) { EARLIER } else { NEWEST });
        }
        // A task that still starts would fail a request that cannot be repeated.
        let spares_newest = !is_read(request) && self.tally.is_starting();
        let place = if position < earlier.share || spares_newest { EARLIER } else { NEWEST };
        let is_worse = self.versions[place].group.is_avoided() && !self.versions[1 - place].group.is_avoided();
        Some(if is_worse { 1 - place } else { place })
    }

    /// Returns `None` if the request has reached no task of the version.
    async fn send(&self, place: usize, request: &Delivery<'_>, timeout: Option<Duration>) -> Option<DeliveryResult> {
        let version = &self.versions[place];
        let mut head = request.head.clone();
        if let Some(Err(refusal)) = version.stripped_prefix.as_ref().map(|prefix| head.strip_prefix(prefix)) {
            return Some(Err(refusal));
        }
        let delivery = Delivery { group: &version.group, head: &head, timeout, ..*request };
        Some(delivery.run_without_hold().await)
            .filter(|result| !matches!(result, Err(EdgeRefusal::NoTask | EdgeRefusal::Unreachable)))
    }

    /// Repeats the request if the other version may do better.
    async fn finish(
        &self,
        place: usize,
        request: &Delivery<'_>,
        result: DeliveryResult,
    ) -> Result<VersionReply, EdgeRefusal> {
        let first = status(&result);
        if place == NEWEST {
            self.tally.note_start(&result);
        }
        if !is_read(request) || !is_miss(request.head, &result) || (first.is_server_error() && !self.repeats_errors) {
            return result.map(|reply| VersionReply { reply, is_repeat: false });
        }
        let limit = request.timeout.map_or(REPEAT_TIME_MAX, |limit| limit.min(REPEAT_TIME_MAX));
        let repeat = self.send(1 - place, &Delivery { trace: &Mutex::default(), ..*request }, Some(limit)).await;
        request.trace.lock().repeat = repeat.as_ref().map(|it| [first, status(it)].map(|it| it.as_u16()));
        match repeat.filter(|it| !is_miss(request.head, it)) {
            Some(Ok(reply)) => Ok(VersionReply { reply, is_repeat: true }),
            _ => result.map(|reply| VersionReply { reply, is_repeat: false }),
        }
    }
}
