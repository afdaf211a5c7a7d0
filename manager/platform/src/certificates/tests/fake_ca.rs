//! An ACME server, DNS and edges in memory. The server checks no signature of a request.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use http::{Request, Response};
use parking_lot::Mutex;
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair};
use serde_json::{Value, json};
use skep_common::web::{WebClient, WebFuture, WebOptions};
use skep_proto::model::Moment;

use skep_manager_state::store::Store;
use skep_manager_state::sys::PlanningClock;

/// The place to which names point. Names that begin with `dead` always point elsewhere.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Pointing {
    #[default]
    Here,
    Elsewhere,
    BehindNat,
    BehindOtherNat,
    OnlyForLeader,
    OnlyTls,
}

#[derive(Debug)]
pub(super) struct FakeOrder {
    pub(super) at: Moment,
    pub(super) request: Value,
    status: &'static str,
    chain: String,
}

#[derive(Debug, Default)]
pub(super) struct FakeCaState {
    pub(super) pointing: Pointing,
    /// The life of certificates, if not 90 days.
    pub(super) life: Option<Duration>,
    /// The status and the problem with which the next order is refused, with a pause of two hours.
    pub(super) refusal: Option<(u16, &'static str)>,
    pub(super) advises_renewal: bool,
    /// The status of a failed challenge, if its order stays pending, as with step-ca.
    pub(super) failed_challenge: Option<&'static str>,
    pub(super) requests: usize,
    pub(super) accounts: usize,
    pub(super) signed: usize,
    pub(super) orders: Vec<FakeOrder>,
}

#[derive(Debug)]
pub(super) struct FakeCa {
    pub(super) store: Store,
    pub(super) clock: Arc<Mutex<PlanningClock>>,
    pub(super) state: Arc<Mutex<FakeCaState>>,
}

impl WebClient for FakeCa {
    fn send(&self, request: Request<Bytes>, _: &WebOptions) -> WebFuture<Response<Bytes>> {
        self.state.lock().requests += 1;
        let (status, location, body) = match request.uri().host().unwrap() {
            "192.0.2.1" => {
                let all = self.store.read().acme_challenges();
                let found = all.into_iter().find(|it| request.uri().path().ends_with(&it.token));
                (200, 0, json!(found.unwrap_or_default().key_authorization))
            }
            "203.0.113.7" | "203.0.113.8" => return Box::pin(std::future::pending()),
            _ => self.answer(&request),
        };
        let mut response = Response::builder().status(status).header("replay-nonce", "nonce");
        if status >= 400 || request.uri().path().starts_with("/advice") {
            response = response.header("retry-after", "7200");
        }
        let body = Bytes::from(body.as_str().map_or_else(|| body.to_string(), str::to_owned));
        let response = response.header("location", url("order", location)).body(body).unwrap();
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(100)).await;
            Ok(response)
        })
    }

    fn look_up(&self, host: &str) -> WebFuture<Vec<IpAddr>> {
        let address: [u8; 4] = match self.state.lock().pointing {
            Pointing::Here | Pointing::OnlyForLeader if !host.starts_with("dead") => [192, 0, 2, 1],
            Pointing::BehindOtherNat => [203, 0, 113, 8],
            _ => [203, 0, 113, 7],
        };
        Box::pin(async move { Ok(vec![IpAddr::from(address)]) })
    }
}

fn url(step: &str, order: usize) -> String {
    format!("https://ca.test/{step}/{order}")
}

fn decode(text: &Value) -> Vec<u8> {
    BASE64_URL_SAFE_NO_PAD.decode(text.as_str().unwrap_or_default()).unwrap()
}

fn problem(kind: &str) -> Value {
    json!({ "type": format!("urn:ietf:params:acme:error:{kind}") })
}

impl FakeCa {
    /// Returns the status, the number of the order, and the body.
    fn answer(&self, request: &Request<Bytes>) -> (u16, usize, Value) {
        let signed: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let payload: Value = serde_json::from_slice(&decode(&signed["payload"])).unwrap_or_default();
        let path: Vec<&str> = request.uri().path().split('/').collect();
        let ca = &mut *self.state.lock();
        let body = match path[1] {
            "directory" => json!({
                "newNonce": url("nonce", 0), "newAccount": url("account", 0),
                "newOrder": url("new", 0), "renewalInfo": url("advice", 0),
            }),
            "nonce" => json!(""),
            "account" => {
                ca.accounts += 1;
                json!({ "status": "valid" })
            }
            "advice" if ca.advises_renewal => {
                json!({ "suggestedWindow": { "start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z" } })
            }
            "advice" => return (404, 0, problem("malformed")),
            "new" => {
                if let Some((status, kind)) = ca.refusal.take() {
                    return (status, 0, problem(kind));
                }
                let at = self.clock.lock().now();
                let number = ca.orders.len();
                ca.orders.push(FakeOrder { at, request: payload, status: "pending", chain: String::new() });
                return (201, number, self.step(ca, "order", number, &Value::Null));
            }
            step => self.step(ca, step, path[2].parse().unwrap(), &payload),
        };
        (200, 0, body)
    }

    fn step(&self, ca: &mut FakeCaState, step: &str, number: usize, payload: &Value) -> Value {
        let order = &mut ca.orders[number];
        let name = order.request["identifiers"][0].clone();
        let token = format!("token{number}");
        let error = (order.status == "invalid").then(|| problem("connection"));
        let status = ca.failed_challenge.filter(|_| error.is_some()).unwrap_or("pending");
        let challenge = |kind: &str| json!({ "type": kind, "url": url(kind, number), "token": token, "status": status, "error": error });
        match step {
            "authorization" => {
                let challenges = [challenge("http-01"), challenge("tls-alpn-01")];
                return json!({ "identifier": name, "status": "pending", "challenges": challenges });
            }
            "http-01" | "tls-alpn-01" => {
                let uses_tls = step == "tls-alpn-01";
                let served = self.store.read().acme_challenges();
                let is_proven = served.iter().any(|it| it.token == token && it.uses_tls == uses_tls)
                    && !name["value"].as_str().unwrap().starts_with("dead")
                    && !matches!(ca.pointing, Pointing::Elsewhere | Pointing::OnlyForLeader)
                    && (uses_tls || ca.pointing != Pointing::OnlyTls);
                order.status = if is_proven { "ready" } else { "invalid" };
                return challenge(step);
            }
            "finalize" => {
                order.chain = self.sign(decode(&payload["csr"]), ca.life.unwrap_or(Duration::from_secs(90 * 86_400)));
                order.status = "valid";
                ca.signed += 1;
            }
            "chain" => return json!(order.chain),
            _ => {}
        }
        let is_hidden = order.status == "invalid" && ca.failed_challenge.is_some();
        json!({
            "status": if is_hidden { "pending" } else { order.status }, "authorizations": [url("authorization", number)],
            "finalize": url("finalize", number), "certificate": url("chain", number),
            "replaces": order.request["replaces"],
        })
    }

    fn sign(&self, request: Vec<u8>, life: Duration) -> String {
        let mut request = CertificateSigningRequestParams::from_der(&request.into()).unwrap();
        request.params.not_before = rcgen::date_time_ymd(1970, 1, 1) + self.clock.lock().now().since(Moment(0));
        request.params.not_after = request.params.not_before + life;
        request.params.use_authority_key_identifier_extension = true;
        request.signed_by(&Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap())).unwrap().pem()
    }
}
