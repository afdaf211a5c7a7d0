//! Asks each address of a name for a challenge, as a CA would.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use skep_common::web::{WebClient, WebOptions};
use skep_proto::pb::{AcmeChallenge, NameReach};
use tokio::time::timeout;

use crate::certificates::attempts::NameCheck;

/// A lookup or a request that takes longer has failed.
const STEP_TIME_MAX: Duration = Duration::from_secs(4);

/// Further addresses of a name are not asked.
const ADDRESSES_MAX: usize = 16;

/// Returns how far `host` leads to edges that know `challenge`.
pub(super) async fn check_name(web: &Arc<dyn WebClient>, host: &str, challenge: &AcmeChallenge) -> NameCheck {
    let mut addresses = timeout(STEP_TIME_MAX, web.look_up(host)).await.ok().and_then(Result::ok).unwrap_or_default();
    if addresses.is_empty() {
        let error = "the leader finds no address for the name; point an A or AAAA record to a node".to_owned();
        return NameCheck { reach: NameReach::NoAddress, error };
    }
    addresses.truncate(ADDRESSES_MAX);
    let questions: Vec<_> = addresses.iter().map(|address| ask(web, *address, host, challenge)).collect();
    let answers = join_all(questions).await;
    let wrong = addresses.iter().zip(answers).filter_map(|(address, answer)| Some((address, answer.err()?)));
    let wrong: Vec<String> = wrong.map(|(address, fault)| format!("{address}, {fault}")).collect();
    let (reach, verb) = match wrong.len() {
        0 => return NameCheck { reach: NameReach::Here, error: String::new() },
        count if count < addresses.len() => (NameReach::Partly, "also points"),
        _ => (NameReach::Elsewhere, "points"),
    };
    NameCheck { reach, error: format!("the name {verb} to {}", wrong.join(", and to ")) }
}

/// A deployer chooses the name. So the result tells nothing of the answer, and a cloud's link-local
/// services are not asked.
async fn ask(
    web: &Arc<dyn WebClient>,
    address: IpAddr,
    host: &str,
    challenge: &AcmeChallenge,
) -> Result<(), &'static str> {
    const SILENT: &str = "where the leader gets no answer on port 80";
    if matches!(address.to_canonical(), IpAddr::V4(address) if address.is_link_local()) {
        return Err("which no CA can reach");
    }
    let url = format!("http://{}/.well-known/acme-challenge/{}", SocketAddr::new(address, 80), challenge.token);
    let request = http::Request::get(url).header("host", host).header("connection", "close");
    let request = request.body(Bytes::new()).map_err(|_| SILENT)?;
    let options = WebOptions { is_direct: true, ..WebOptions::default() };
    match timeout(STEP_TIME_MAX, web.send(request, &options)).await {
        Ok(Ok(response)) if response.body().trim_ascii() == challenge.key_authorization.as_bytes() => Ok(()),
        Ok(Ok(_)) => Err("where another server answers on port 80"),
        _ => Err(SILENT),
    }
}
