//! Tables for rules, identity tokens and stored logins.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};
use skep_proto::model::{ApiRights, ApiRole, ApiToken, ApiTokenId, Moment};
use skep_proto::pb;

use super::*;
use crate::fixture::World;
use skep_manager_state::limits::USER_LOGINS_MAX;
use skep_manager_state::store::{Change, ChangedObjects, Refusal, State, StateBuilder, Store, Transaction};

const ISSUER: &str = "https://id.test/realm";
const NOW: Moment = Moment(1_000_000_000);

fn rule(claims: &str) -> pb::LoginRule {
    let claims = claims.split_whitespace().map(str::to_owned).collect();
    pb::LoginRule { issuer: ISSUER.to_owned(), claims, client_id: "a b".to_owned(), ..Default::default() }
}

/// Returns `base` with the entries of `edits`.
fn edited(mut base: Value, edits: &Value) -> Value {
    base.as_object_mut().unwrap().extend(edits.as_object().unwrap().clone());
    base
}

fn claims(edits: &Value) -> Value {
    edited(json!({"iss": ISSUER, "sub": "u1", "aud": "swarm", "iat": 1_000_000, "exp": 1_000_300}), edits)
}

#[track_caller]
fn assert_result<T>(result: Result<T, LoginError>, expected: &str, case: impl std::fmt::Debug) {
    let found = result.map_or_else(|error| error.to_string(), |_| "accepted".to_owned());
    assert!(found.contains(expected), "{case:?}: {found}");
}

#[test]
fn rule_needs_https_and_a_claim_that_strangers_lack() {
    for (rule, expected) in [
        (rule("repository_id=1 ref=refs/heads/main"), "accepted"),
        (rule("groups=a=b"), "accepted"),
        (rule(""), "any user of the issuer"),
        (rule("ref=refs/heads/main event_name=push actor=me runner_environment=x"), "any user of the issuer"),
        (rule("preferred_username=ann"), "any user of the issuer"),
        (rule("repo_property_tier=production ref=refs/heads/main"), "any user of the issuer"),
        (rule("pipeline_slug=deploy build_branch=main"), "any user of the issuer"),
        (rule("urn:zitadel:iam:org:project:roles=ops"), "accepted"),
        (rule("team=ops"), "accepted"),
        (rule("groups"), "lacks a name or a value"),
        (rule("repository_id="), "lacks a name or a value"),
        (rule("email=*@example.com"), "is a pattern"),
        (pb::LoginRule { issuer: "http://id.test".to_owned(), ..rule("sub=1") }, "https://"),
        (pb::LoginRule { login_ms: u64::MAX, ..rule("sub=1") }, "24 hours"),
    ] {
        assert_result(checked(rule.clone(), &["team".to_owned()]), expected, rule);
    }
}

#[test]
fn groups_of_the_user_who_starts_a_pipeline_do_not_admit_it() {
    let rules = ["groups_direct=ops ref=main", "groups_direct=ops project_id=1", "groups=ops"];
    assert_eq!(rules.map(|claims| admits_pipelines(&rule(claims))), [false, true, true]);
}

#[test]
fn discovery_decides_the_spelling_of_the_issuer_and_the_login_page() {
    let document = |edits| edited(json!({"issuer": ISSUER, "jwks_uri": "https://keys.test"}), &edits);
    let found = |edits| discovered(rule("groups=ops tid=1"), &document(edits));
    assert_eq!(
        found(json!({"issuer": "https://id.test/realm/"})).unwrap().rule.unwrap().issuer,
        "https://id.test/realm/"
    );
    assert_result(found(json!({"issuer": "https://id.test/{tenant}"})), "calls itself", ());
    assert_result(found(json!({"jwks_uri": "http://keys.test"})), "no https:// URL", ());
    assert_eq!(
        found(json!({"authorization_endpoint": "javascript:1", "token_endpoint": "https://t.test"})).unwrap().page_url,
        ""
    );
    let page = json!({
        "authorization_endpoint": "https://id.test/auth?p=1", "token_endpoint": "https://t.test",
        "scopes_supported": ["openid", "email", "groups", "api"],
    });
    assert_eq!(
        found(page).unwrap().page_url,
        "https://id.test/auth?p=1&response_type=code&code_challenge_method=S256&client_id=a%20b&scope=email%20openid"
    );
}

#[test]
fn only_a_key_of_the_issuer_signs_a_token() {
    let pair = |seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
    let public = |seed| URL_SAFE_NO_PAD.encode(pair(seed).public_key());
    let keys = IssuerKeys::of(&json!({"keys": [
        {"kty": "future"},
        {"kty": "OKP", "crv": "Ed25519", "kid": "one", "x": public(1)},
        {"kty": "OKP", "crv": "Ed25519", "kid": "two", "x": public(2), "use": "enc"},
        {"kty": "oct", "kid": "three", "k": public(3)},
    ]}));
    for (header, seed, edits, expected) in [
        (json!({"alg": "EdDSA", "kid": "one"}), 1, json!({}), "accepted"),
        (json!({"alg": "EdDSA"}), 1, json!({}), "accepted"),
        (json!({"alg": "EdDSA", "kid": "one"}), 9, json!({}), "no key"),
        (json!({"alg": "EdDSA", "kid": "two"}), 2, json!({}), "no key"),
        (json!({"alg": "EdDSA", "kid": "three"}), 3, json!({}), "no key"),
        (json!({"alg": "EdDSA", "jwk": {"kty": "OKP", "crv": "Ed25519", "x": public(9)}}), 9, json!({}), "no key"),
        (json!({"alg": "RS256", "kid": "one"}), 1, json!({}), "no key"),
        (json!({"alg": "HS256", "kid": "three"}), 3, json!({}), "shared secret"),
        (json!({"alg": "none"}), 1, json!({}), "no JWT"),
        (json!({"alg": "EdDSA"}), 1, json!({"iss": "https://id.test"}), "has the issuer"),
    ] {
        let message = [&header, &claims(&edits)].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let text = format!("{message}.{}\n", URL_SAFE_NO_PAD.encode(pair(seed).sign(message.as_bytes())));
        let result =
            SignedToken::parse(&text, ISSUER).and_then(|token| token.verify(&keys).ok_or(LoginError::UnknownKey));
        assert_result(result, expected, (header, edits));
    }
}

#[test]
fn token_counts_only_for_its_audience_time_and_nonce() {
    for (edits, nonce, expected) in [
        (json!({"aud": ["other", "swarm"]}), None, "accepted"),
        (json!({"exp": 999_950.5, "nbf": 1_000_050}), None, "accepted"),
        (json!({"nonce": "n"}), Some("n"), "accepted"),
        (json!({"aud": "other"}), None, "has the audience"),
        (json!({"aud": ""}), None, "has the audience"),
        (json!({"aud": null}), None, "has the audience"),
        (json!({"exp": 999_900}), None, "expired 100 s ago"),
        (json!({"exp": -1}), None, "expired"),
        (json!({"exp": "1000300"}), None, "lacks the claim"),
        (json!({"nbf": 1_000_100}), None, "valid in 100 s"),
        (json!({"iat": 1e300}), None, "becomes valid"),
        (json!({}), Some("n"), "another login"),
    ] {
        let wanted = Expected { audience: "swarm", other_audience: "", nonce };
        assert_result(Identity::new(claims(&edits)).check_use(wanted, NOW), expected, edits);
    }
}

#[test]
fn each_name_of_a_rule_needs_one_of_its_values() {
    let mail = |verified| json!({"email": "Ops@example.com", "email_verified": verified});
    for (wanted, edits, expected) in [
        ("id=7 ok=true", json!({"id": 7, "ok": true}), "accepted"),
        ("groups=ops groups=dev", json!({"groups": ["all", "dev"]}), "accepted"),
        ("realm.roles=ops", json!({"realm": {"roles": ["ops"]}}), "accepted"),
        ("https://a.test/role=ops", json!({"https://a.test/role": "ops"}), "accepted"),
        ("email=ops@example.com", mail(json!(true)), "accepted"),
        ("email=ops@example.com", mail(json!("true")), "accepted"),
        ("email=ops@example.com", mail(json!(false)), "no verified email"),
        ("email=ops@example.com", mail(Value::Null), "no verified email"),
        ("id=7 ref=main", json!({"id": "7", "ref": "main2"}), "u1 has ref \"main2\""),
        ("id=7 ref=main", json!({"id": "main", "ref": "7"}), "has id"),
        ("groups=ops", json!({"groups": "devops"}), "does not allow"),
        ("groups=ops", json!({}), "no claim groups"),
        ("id=7", json!({"id": 7, "event_name": "pull_request_target"}), "any fork"),
        ("id=7 event_name=pull_request_target", json!({"id": 7, "event_name": "pull_request_target"}), "accepted"),
    ] {
        assert_result(Identity::new(claims(&edits)).check_claims(&rule(wanted).claims), expected, (wanted, edits));
    }
}

#[test]
fn user_info_adds_only_claims_of_the_same_user_and_verifies_no_other_email() {
    for (signed, answer, expected) in [
        (json!({}), json!({"sub": "u1", "email": "a@b", "email_verified": true}), "a@b"),
        (json!({}), json!({"sub": "u2", "email": "a@b", "email_verified": true}), "u1"),
        (json!({"email": "a@b"}), json!({"sub": "u1", "email_verified": true}), "u1"),
        (json!({"email_verified": true}), json!({"sub": "u1", "email": "a@b"}), "u1"),
        (json!({"preferred_username": "a\u{1b}[2J,b"}), json!({"sub": "u1", "preferred_username": "c"}), "a__2J_b"),
    ] {
        let mut identity = Identity::new(claims(&signed));
        identity.add_user_info(answer);
        assert_eq!(identity.user(), expected, "{signed}");
    }
}

fn token(id: u128, name: &str) -> Box<ApiToken> {
    let created_at = Moment(u64::try_from(id).unwrap());
    Box::new(ApiToken {
        id: ApiTokenId::new(id),
        name: name.to_owned(),
        hash: [0; 32],
        rights: ApiRights::of(ApiRole::Viewer),
        created_at,
        expires_at: name.contains(':').then_some(created_at + Duration::from_secs(1)),
        last_used_at: None,
    })
}

fn apply(state: &mut State, at: u64, changes: Vec<Change>) -> Result<u64, Refusal> {
    let transaction = Transaction { changes, at: Moment(at) };
    state.apply(state.index() + 1, vec![transaction], &mut ChangedObjects::default()).remove(0)
}

fn log_in(state: &mut State, id: u128, name: &str) -> Result<u64, Refusal> {
    let rule = ApiTokenId::new(if name.starts_with("ci:") { 1 } else { 2 });
    let token = token(id, name);
    apply(state, token.created_at.0, vec![Change::AddLogin { rule, token }])
}

fn names(state: &State) -> String {
    Vec::from_iter(state.api_tokens().map(|it| it.name.as_str())).join(" ")
}

/// Returns a state with the rules `ci` and `ci2`, after a round through a snapshot.
fn with_rules() -> State {
    let mut world = World::new(0);
    world.create_cluster(5);
    for (id, name) in [(1, "ci"), (2, "ci2")] {
        let stored = pb::StoredLoginRule { token_id: ApiTokenId::new(id).to_string(), ..Default::default() };
        world.apply(vec![Change::CreateApiToken(token(id, name)), Change::SetLoginRule(Box::new(stored))]);
    }
    let (store, _) = Store::new();
    store.install(world.state);
    let mut builder = StateBuilder::default();
    store.snapshot().for_each(|chunk| builder.add(chunk.unwrap()).unwrap());
    builder.finish(1)
}

#[test]
fn removal_ends_the_logins_of_a_user_or_of_a_rule() {
    let mut state = with_rules();
    for (id, name) in [(10, "ci:a"), (11, "ci:a"), (12, "ci:b"), (13, "ci2:a")] {
        log_in(&mut state, id, name).unwrap();
    }
    apply(&mut state, 20, vec![Change::RemoveApiToken(ApiTokenId::new(11))]).unwrap();
    assert_eq!(names(&state), "ci ci2 ci:b ci2:a");
    apply(&mut state, 20, vec![Change::RemoveApiToken(ApiTokenId::new(1))]).unwrap();
    assert_eq!(log_in(&mut state, 30, "ci:late"), Err(Refusal::NoLoginRule));
    assert_eq!(names(&state), "ci2 ci2:a");
}

#[test]
fn login_displaces_only_expired_ones_and_the_oldest_of_its_user() {
    let mut state = with_rules();
    log_in(&mut state, 10, "ci:calm").unwrap();
    for id in (11..).take(USER_LOGINS_MAX + 1) {
        log_in(&mut state, id, "ci:busy").unwrap();
    }
    assert_eq!([10, 11, 12].map(|id| state.api_token(ApiTokenId::new(id)).is_some()), [true, false, true]);
    log_in(&mut state, 5_000, "ci:next").unwrap();
    assert_eq!(names(&state), "ci ci2 ci:next");
}
