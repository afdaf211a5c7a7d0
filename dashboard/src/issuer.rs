//! Logins at an OpenID provider. The script of the page keeps the verifier of the code flow, because a
//! cookie would also go to the other ports of the host. The leader checks the code, and answers with a token.

use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use maud::{Html, html};
use skep_api::link::ApiLink;
use skep_proto::model::rights::PEER_HEADER;
use skep_proto::pb;
use skep_proto::pb::rights_client::RightsClient;
use tonic::transport::Channel;

use crate::Dashboard;
use crate::client::{READ_TIME_MAX, UserClient, within};
use crate::server::Site;
use crate::session::header;

/// Returns a button for each rule that has a login in a browser. After a failure, the page has only its form.
pub(crate) async fn buttons(daemon: &Channel) -> Html {
    let mut rights = RightsClient::new(daemon.clone());
    let reply = within(READ_TIME_MAX, rights.list_login_pages(pb::ListLoginPagesRequest {})).await;
    html! {
        @for page in reply.map(|reply| reply.into_inner().pages).unwrap_or_default() {
            button.issuer.primary type="button" data-rule=(page.name) data-issuer=(page.issuer) data-url=(page.url) {
                "Log in as " (page.name) " with " (page.issuer.split('/').nth(2).unwrap_or_default())
            }
        }
    }
}

/// Answers a code with a token. The code is in headers, so that a slow body cannot delay other logins.
pub(crate) async fn redeem(State(site): State<Arc<Site>>, headers: HeaderMap) -> Response {
    let [name, code, verifier, redirect_uri] =
        ["login-rule", "login-code", "login-verifier", "login-redirect"].map(|it| header(&headers, it).to_owned());
    let proof = Some(pb::log_in_request::Proof::Code(pb::LoginCode { code, verifier, redirect_uri }));
    let peer = header(&headers, PEER_HEADER).parse().ok();
    let client = UserClient { daemon: ApiLink::Remote(site.daemon.clone()), authorization: None, peer };
    match RightsClient::new(client.channel()).log_in(pb::LogInRequest { name, proof }).await {
        Ok(reply) => reply.into_inner().text.into_response(),
        Err(status) => Dashboard::refusal(&status),
    }
}
