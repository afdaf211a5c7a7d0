//! The routes, and the checks that every request passes.

use std::sync::Arc;
use std::{fmt, io};

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Query, Request, State};
use axum::http::header::{HOST, SET_COOKIE, UPGRADE};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{self, IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::serve::ListenerExt;
use axum::{Extension, Form, Router};
use futures_util::future::{BoxFuture, OptionFuture};
use hyper::body::Incoming;
use maud::Html;
use serde::Deserialize;
use skep_api::link::ApiLink;
use skep_proto::model::rights::PEER_HEADER;
use skep_proto::pb::LogOutRequest;
use skep_proto::pb::rights_client::RightsClient;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::client::{UserClient, explain, http_status, is_outage};
use crate::session::{BrowserSession, BrowserSessions, header, is_same, is_same_origin, new_secret};
use crate::view::{ClusterView, PageQuery, ReplyCache};
use crate::{actions, assets, issuer, layout, logs, pages, terminal};

/// Maximum size of a form. A larger one is refused.
const FORM_BYTES_MAX: usize = 4 << 10;

/// The form of an action has room for the longest variable that Linux accepts, with each byte escaped.
const ACTION_BYTES_MAX: usize = 400 << 10;

/// The styles are last, because the page of a terminal extends them.
const POLICY: &str = "default-src 'none'; base-uri 'none'; frame-ancestors 'none'; form-action 'self'; \
                      connect-src 'self'; img-src 'self'; script-src 'self'; style-src 'self'";

/// Checks the value of `authorization` before a request, without a leader. The port applies its limits
/// here. The result is dropped at the end of the request.
pub type TokenCheck = Arc<dyn Fn(&[u8]) -> BoxFuture<'static, Result<Box<dyn Send>, Status>> + Send + Sync>;

/// The web server of the dashboard.
#[derive(Clone)]
pub struct Dashboard(Router);

impl fmt::Debug for Dashboard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dashboard")
    }
}

pub(crate) enum LoginMethod {
    Token,
    Code { next: watch::Sender<String>, authorization: Option<AsciiMetadataValue> },
}

/// The state that all requests share.
pub(crate) struct Site {
    pub daemon: Channel,
    login: LoginMethod,
    sessions: BrowserSessions,
    pub cache: ReplyCache,
}

/// The user of a request.
#[derive(Clone)]
pub(crate) struct Visitor {
    pub session: Arc<BrowserSession>,
    pub client: UserClient,
}

impl Dashboard {
    /// The path at which a visitor without a login causes a call to the leader.
    pub const CODE_PATH: &str = "/ui/login/code";

    /// Returns the answer to a request of the page's script that has failed.
    #[must_use]
    pub fn refusal(status: &Status) -> Response {
        (http_status(status), explain(status)).into_response()
    }

    /// Returns a dashboard for HTTPS, whose users log in with their API tokens.
    #[must_use]
    pub fn with_tokens(daemon: Channel) -> Self {
        Self::new(daemon, LoginMethod::Token)
    }

    /// Returns a dashboard for loopback, whose calls have the metadata `authorization`. Also returns
    /// the code for `/ui/login?code=CODE`. Each login replaces the code.
    #[must_use]
    pub fn with_codes(daemon: Channel, authorization: Option<AsciiMetadataValue>) -> (Self, watch::Receiver<String>) {
        let (next, codes) = watch::channel(new_secret());
        (Self::new(daemon, LoginMethod::Code { next, authorization }), codes)
    }

    fn new(daemon: Channel, login: LoginMethod) -> Self {
        let site = Arc::new(Site { daemon, login, sessions: BrowserSessions::default(), cache: ReplyCache::default() });
        let router = Router::new()
            .route(
                "/ui/actions/{action}/{name}",
                get(page).post(actions::run).layer(DefaultBodyLimit::max(ACTION_BYTES_MAX)),
            )
            .route("/ui/sockets/logs", get(logs::open))
            .route("/ui/sockets/terminal/{task}", get(terminal::open))
            .fallback(get(page))
            .layer(from_fn_with_state(Arc::clone(&site), require_login))
            .route("/ui/login", get(log_in_by_link).post(log_in_by_form))
            .route(Self::CODE_PATH, post(issuer::redeem))
            .route("/ui/logout", post(log_out))
            .route("/ui/assets/{name}", get(assets::serve))
            .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
            .layer(from_fn(protect));
        Self(router.with_state(site))
    }

    /// Returns whether a path belongs to the dashboard, on a port that also has other APIs.
    #[must_use]
    pub fn owns(path: &str) -> bool {
        matches!(path, "/" | "/ui" | "/favicon.ico") || path.starts_with("/ui/")
    }

    /// Answers one request. Its connection must support upgrades.
    pub async fn answer(&self, mut request: Request<Incoming>, check: TokenCheck) -> Response {
        request.extensions_mut().insert(check);
        let Ok(response) = self.0.clone().oneshot(request.map(Body::new)).await;
        response
    }

    /// Serves plain HTTP until the future is dropped.
    ///
    /// # Errors
    /// If the listener fails.
    pub async fn serve(self, listener: TcpListener) -> io::Result<()> {
        axum::serve(listener.tap_io(|stream| drop(stream.set_nodelay(true))), self.0).await
    }
}

impl Site {
    /// The name contains the port, so that two dashboards on one host keep their logins.
    fn cookie_name(&self, headers: &HeaderMap) -> String {
        let port = header(headers, "host").rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
        let prefix = if matches!(self.login, LoginMethod::Token) { "__Host-" } else { "" };
        format!("{prefix}skep-{}", port.unwrap_or_default())
    }

    /// Opens a session. Returns the value for `Set-Cookie`, and the key.
    async fn log_in(
        &self,
        secret: &str,
        headers: &HeaderMap,
        check: Option<&TokenCheck>,
    ) -> Result<(String, String), Status> {
        let (authorization, flags) = match &self.login {
            LoginMethod::Token => {
                let invalid = |_| Status::unauthenticated("this is no token; create one with `skep token create`");
                let authorization: AsciiMetadataValue = format!("Bearer {secret}").parse().map_err(invalid)?;
                let check = check.ok_or_else(|| Status::permission_denied("a login with a token needs HTTPS"))?;
                check(authorization.as_bytes()).await?;
                (Some(authorization), "; Secure")
            }
            LoginMethod::Code { next, authorization } => {
                if !next.send_if_modified(|code| is_same(secret, code).then(|| *code = new_secret()).is_some()) {
                    return Err(Status::unauthenticated("this code is wrong or was already used"));
                }
                (authorization.clone(), "")
            }
        };
        let (name, session) = (self.cookie_name(headers), self.sessions.open(authorization));
        Ok((format!("{name}={}; Path=/; HttpOnly; SameSite=Lax{flags}", session.cookie), session.key.clone()))
    }

    async fn login_page(&self, reason: &str) -> Html {
        let buttons = match self.login {
            LoginMethod::Token => issuer::buttons(&self.daemon).await,
            LoginMethod::Code { .. } => Html::default(),
        };
        layout::login(&self.login, &buttons, reason)
    }

    async fn ask_for_login(&self, reason: &str) -> Response {
        (StatusCode::UNAUTHORIZED, self.login_page(reason).await).into_response()
    }
}

fn is_change_or_socket(request: &Request) -> bool {
    !request.method().is_safe() || request.headers().contains_key(UPGRADE)
}

/// Refuses foreign pages, and tells the browser what a response may do.
async fn protect(mut request: Request, next: Next) -> Response {
    // HTTP/2 has the host only in the URI.
    if let Some(host) = request.uri().authority().and_then(|host| host.as_str().parse().ok()) {
        request.headers_mut().insert(HOST, host);
    }
    let mut response = if is_change_or_socket(&request) && !is_same_origin(request.headers()) {
        (StatusCode::FORBIDDEN, "The request has a foreign origin. A proxy must keep Host, or set X-Forwarded-Host.")
            .into_response()
    } else {
        next.run(request).await
    };
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("cache-control", "no-store"),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("referrer-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
    ] {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

async fn require_login(State(site): State<Arc<Site>>, mut request: Request, next: Next) -> Response {
    let session = site.sessions.find(&site.cookie_name(request.headers()), request.headers());
    if is_change_or_socket(&request) && !session.as_ref().is_some_and(|session| session.has_key_in(request.headers())) {
        return (StatusCode::UNAUTHORIZED, "The login is not valid. Log out, and log in again.").into_response();
    }
    let Some(session) = session else { return site.ask_for_login("").await };
    let checking = request
        .extensions()
        .get::<TokenCheck>()
        .zip(session.authorization.as_ref())
        .map(|(check, token)| check(token.as_bytes()));
    let _permit = match OptionFuture::from(checking).await.transpose() {
        Ok(permit) => permit,
        Err(status) if status.code() == Code::Unauthenticated && !is_change_or_socket(&request) => {
            session.ended.cancel();
            return site.ask_for_login(&explain(&status)).await;
        }
        Err(status) => return Dashboard::refusal(&status),
    };
    let peer = request.headers().get(PEER_HEADER).and_then(|peer| peer.as_bytes().try_into().ok());
    let client =
        UserClient { daemon: ApiLink::Remote(site.daemon.clone()), authorization: session.authorization.clone(), peer };
    request.extensions_mut().insert(Visitor { session, client });
    next.run(request).await
}

#[derive(Deserialize)]
struct LoginLink {
    code: Option<String>,
}

#[derive(Deserialize)]
struct LoginForm {
    secret: String,
}

async fn log_in_by_link(State(site): State<Arc<Site>>, Query(link): Query<LoginLink>, headers: HeaderMap) -> Response {
    // A token never counts in a URL, where logs and the browser's history would keep it.
    let (LoginMethod::Code { .. }, Some(code)) = (&site.login, link.code) else {
        return site.login_page("").await.into_response();
    };
    match site.log_in(&code, &headers, None).await {
        Ok((cookie, key)) => ([(SET_COOKIE, cookie)], layout::logged_in(&key)).into_response(),
        Err(_) if site.sessions.find(&site.cookie_name(&headers), &headers).is_some() => {
            Redirect::to("/").into_response()
        }
        Err(status) => site.ask_for_login(&explain(&status)).await,
    }
}

async fn log_in_by_form(
    State(site): State<Arc<Site>>,
    check: Option<Extension<TokenCheck>>,
    headers: HeaderMap,
    Form(form): Form<LoginForm>,
) -> Response {
    match site.log_in(form.secret.trim(), &headers, check.as_deref()).await {
        Ok((cookie, key)) => ([(SET_COOKIE, cookie)], key).into_response(),
        Err(status) => Dashboard::refusal(&status),
    }
}

async fn log_out(State(site): State<Arc<Site>>, headers: HeaderMap) {
    if let Some(session) = site.sessions.find(&site.cookie_name(&headers), &headers) {
        session.ended.cancel();
        if let Some(token) = session.authorization.clone() {
            let client =
                UserClient { daemon: ApiLink::Remote(site.daemon.clone()), authorization: Some(token), peer: None };
            // The session has ended even if the managers do not answer.
            drop(RightsClient::new(client.channel()).log_out(LogOutRequest {}).await);
        }
    }
}

async fn page(
    State(site): State<Arc<Site>>,
    Extension(visitor): Extension<Visitor>,
    Query(query): Query<PageQuery>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let is_refresh = headers.contains_key("dashboard-refresh");
    let query = PageQuery { has_key: visitor.session.has_key_in(&headers), ..query };
    let view = match ClusterView::open(&site.cache, visitor.client, query, is_refresh).await {
        Ok(view) => view,
        Err(status) => {
            visitor.session.ended.cancel();
            return site.ask_for_login(&explain(&status)).await;
        }
    };
    let page = pages::render(&view, uri.path()).await;
    let html = layout::page(&view, uri.path(), &page);
    let mut response = match page {
        Err(status) if !is_outage(&status) => (http_status(&status), response::Html(html)).into_response(),
        _ => assets::unless_known(&headers, "text/html; charset=utf-8", html.into()),
    };
    // xterm.js creates style elements and style attributes.
    if let (true, Ok(policy)) = (pages::is_terminal(uri.path()), format!("{POLICY} 'unsafe-inline'").parse()) {
        response.headers_mut().insert("content-security-policy", policy);
    }
    response
}
