//! Tests of the way from the guard to a handler's proposal.

use std::sync::Arc;

use http::Extensions;
use http::header::AUTHORIZATION;
use skep_proto::model::{ApiRights, ApiRole, ApiToken, ApiTokenId, BearerToken, Moment, NodeId, RootDigest};
use skep_proto::pb::rights_server::Rights;
use skep_proto::pb::{self, AuditKind};
use tonic::body::Body;
use tonic::{Code, Request};

use crate::guard::Guard;
use skep_manager_state::caller::{Caller, CallerError};
use skep_manager_state::store::{Change, Exemption, ProposeError, Store, Transaction, testing};

const TOKEN: ApiTokenId = ApiTokenId::new(7);
const REMOVE_TOKEN: &str = "/skep.v1.Rights/RemoveApiToken";

fn transaction(change: Change) -> Transaction {
    Transaction { changes: vec![change], at: Moment(1) }
}

/// Returns a store with the viewer's token `ci`, its guard, and the token.
async fn guarded() -> (Store, Guard, BearerToken) {
    let store = testing::start();
    store.install(crate::fixture::World::with_networks(1).state);
    let bearer = BearerToken { digest: RootDigest::of_der(b"root"), id: TOKEN, secret: 1 };
    let (name, rights, created_at) = ("ci".to_owned(), ApiRights::of(ApiRole::Viewer), Moment(1));
    let token =
        ApiToken { id: TOKEN, name, hash: bearer.hash(), rights, created_at, expires_at: None, last_used_at: None };
    store.propose(transaction(Change::CreateApiToken(Box::new(token)))).await.unwrap();
    let guard = Guard::new(store.view(), NodeId::new(1));
    (store, guard, bearer)
}

/// Returns the request for the removal of `ci`, as a handler gets it from the guard.
fn admitted(guard: &Guard, path: &str, bearer: Option<&BearerToken>) -> Request<pb::RemoveApiTokenRequest> {
    let mut request = http::Request::post(path).extension(Caller::Local);
    if let Some(bearer) = bearer {
        request = request.header(AUTHORIZATION, format!("Bearer {bearer}"));
    }
    let mut extensions: Option<Extensions> = None;
    drop(guard.call(request.body(Body::empty()).unwrap(), |request| {
        extensions = Some(request.into_parts().0.extensions);
        Box::pin(std::future::pending())
    }));
    let message = pb::RemoveApiTokenRequest { r#ref: "ci".to_owned() };
    Request::from_parts(Default::default(), extensions.expect("the guard admits the call"), message)
}

fn recorded_changes(store: &Store) -> Vec<[String; 2]> {
    let records = store.read().audit_records().into_iter();
    let records = records.map(|bytes| <pb::AuditRecord as prost::Message>::decode(bytes).unwrap());
    records.filter(|it| it.kind() == AuditKind::Change).map(|it| [it.actor, it.action]).collect()
}

#[tokio::test]
async fn call_without_a_reviewer_is_refused() {
    let (store, guard, _) = guarded().await;
    let request = admitted(&guard, "/skep.v1.Rights/CallWithoutRule", None);
    assert_eq!(store.for_call(&request).unwrap_err(), CallerError::Unreviewed);
    assert_eq!(guard.remove_api_token(request).await.unwrap_err().code(), Code::PermissionDenied);
    assert!(store.read().api_token(TOKEN).is_some());
}

#[tokio::test]
async fn change_through_the_local_socket_gets_its_audit_record() {
    let (store, guard, _) = guarded().await;
    guard.remove_api_token(admitted(&guard, REMOVE_TOKEN, None)).await.unwrap();
    assert!(store.read().api_token(TOKEN).is_none());
    assert_eq!(recorded_changes(&store), [["root", "RemoveApiToken"]]);
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "a test: proposes from another task")]
async fn reviewer_follows_its_handle_into_another_task_and_term() {
    let (store, guard, bearer) = guarded().await;
    let call = store.for_call(&admitted(&guard, "/skep.v1.Control/GetCluster", Some(&bearer))).unwrap();
    assert_eq!(call.caller_rights().role, ApiRole::Viewer);
    let node = Arc::clone(store.read().nodes().next().unwrap());
    for handle in [Store::clone(&call), call.in_term(1)] {
        let removal = transaction(Change::RemoveNode { node: node.id, if_version: node.meta.version });
        let proposed = tokio::spawn(async move { handle.propose(removal).await }).await.unwrap();
        std::assert_matches!(proposed, Err(ProposeError::Forbidden(_)));
    }
}

#[tokio::test]
async fn exempt_change_gets_no_audit_record() {
    let (store, guard, _) = guarded().await;
    let call = store.for_call(&admitted(&guard, REMOVE_TOKEN, None)).unwrap();
    call.unreviewed(Exemption::Login).propose(transaction(Change::RemoveApiToken(TOKEN))).await.unwrap();
    assert!(store.read().api_token(TOKEN).is_none());
    assert!(recorded_changes(&store).is_empty());
}
