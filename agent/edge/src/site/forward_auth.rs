//! Asks another service whether a request may pass.

use std::sync::Arc;

use http::header::{CONTENT_LENGTH, HOST, SET_COOKIE};
use http::uri::{Authority, PathAndQuery};
use http::{HeaderValue, Method, Response};

use super::forwarded::{FORWARDED_HOST, remove_headers};
use crate::AuthService;
use crate::refusal::EdgeRefusal;
use crate::upstream::{Delivery, ReplyBody, RequestHead, TaskGroup, Upload, UpstreamDirectory};

/// The beginnings of the headers in which the common services name the user.
const IDENTITY_HEADERS: [&str; 6] =
    ["remote-", "x-auth-request-", "x-authentik-", "x-forwarded-user", "x-forwarded-email", "x-forwarded-groups"];

fn names_user(header: &str) -> bool {
    IDENTITY_HEADERS.iter().any(|start| header.starts_with(start))
}

pub(super) struct AuthGate {
    group: Arc<TaskGroup>,
    authority: Authority,
    target: PathAndQuery,
}

pub(super) enum AuthVerdict {
    /// The client also gets these cookies, with which the service renews a session.
    Pass(Vec<HeaderValue>),
    /// The client gets the service's response, which often leads to a login page.
    Deny(Box<Response<ReplyBody>>),
}

impl AuthGate {
    pub(super) fn new(service: &AuthService, directory: &UpstreamDirectory) -> Result<Self, String> {
        let invalid = |_| "the address for forward auth is invalid".to_owned();
        Ok(Self {
            group: directory.group(&service.upstream),
            authority: service.host.parse().map_err(invalid)?,
            target: format!("/{}", service.path.trim_start_matches('/')).parse().map_err(invalid)?,
        })
    }

    /// Sends the request's headers to the service. If it agrees, the request gets the user's identity.
    pub(super) async fn check(
        &self,
        head: &mut RequestHead,
        directory: &UpstreamDirectory,
    ) -> Result<AuthVerdict, EdgeRefusal> {
        remove_headers(&mut head.headers, |name, _| names_user(name));
        let question = self.question(head).ok_or(EdgeRefusal::BadPath)?;
        let _visit = self.group.visits.begin();
        let upload = &Upload::default();
        let trace = &parking_lot::Mutex::default();
        let delivery =
            Delivery { directory, group: &self.group, head: &question, upload, affinity: None, timeout: None, trace };
        let response = delivery.run().await?.response;
        if !response.status().is_success() {
            return Ok(AuthVerdict::Deny(Box::new(response)));
        }
        for (name, value) in response.headers().iter().filter(|(name, _)| names_user(name.as_str())) {
            head.headers.append(name, value.clone());
        }
        Ok(AuthVerdict::Pass(response.headers().get_all(SET_COOKIE).iter().cloned().collect()))
    }

    fn question(&self, head: &RequestHead) -> Option<RequestHead> {
        let mut headers = head.headers.clone();
        // Some services prefer `X-Original-URL` to the headers below.
        remove_headers(&mut headers, |name, _| name.starts_with("x-original-"));
        headers.remove(CONTENT_LENGTH);
        let host = headers.insert(HOST, self.authority.as_str().parse().ok()?)?;
        headers.insert(FORWARDED_HOST, host);
        headers.insert("x-forwarded-method", head.method.as_str().parse().ok()?);
        headers.insert("x-forwarded-uri", head.target.as_str().as_bytes().try_into().ok()?);
        let authority = self.authority.clone();
        Some(RequestHead { method: Method::GET, authority, target: self.target.clone(), headers, upgrade: None })
    }
}
