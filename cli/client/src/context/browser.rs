//! Sends a person to the login page of an issuer, and receives the code on loopback. *Source*: RFC 8252.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use skep_proto::model::api_token::login_challenge;
use skep_proto::pb;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::output::print_to_stderr;

/// The port is fixed, because most issuers compare the whole URL.
const PORT: u16 = 7538;
/// The command fails if no browser has returned after this time.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// Further bytes of a request are not read.
const REQUEST_BYTES_MAX: u64 = 64 << 10;

const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
                        The terminal shows the result of the login. You can close this tab.\n";

type QueryFields = BTreeMap<String, String>;

/// Returns the code with which the browser comes back.
pub(super) async fn get_code(page: &pb::LoginPage) -> anyhow::Result<pb::LoginCode> {
    ensure!(page.url.starts_with("https://"), "log in: the page of the issuer has no https:// URL");
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT)).await;
    let listener = listener.with_context(|| format!("listen on port {PORT} for the browser; end the other login"))?;
    let verifier = format!("{}{}", uuid::Uuid::new_v4(), uuid::Uuid::new_v4());
    let state = login_challenge(&verifier);
    let redirect_uri = format!("http://localhost:{PORT}/");
    let redirect = utf8_percent_encode(&redirect_uri, NON_ALPHANUMERIC);
    let url = format!("{}&redirect_uri={redirect}&state={state}&nonce={state}&code_challenge={state}", page.url);
    print_to_stderr(&format!("Log in with a browser on this machine:\n\n  {url}\n"))?;
    let mut opener = tokio::process::Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" });
    // Without such a program, the user opens the link.
    let _ = opener.arg(&url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();

    let fields = tokio::time::timeout(WAIT_MAX, answer_with(&state, &listener)).await;
    let mut fields = fields.ok().context("log in: no browser has returned within 10 minutes; try again")?;
    ensure!(fields.get("iss").is_none_or(|it| *it == page.issuer), "log in: another issuer has answered; try again");
    let Some(code) = fields.remove("code") else {
        let why = fields.get("error_description").or(fields.get("error")).cloned().unwrap_or_default();
        let is_scope = fields.get("error").is_some_and(|it| it == "invalid_scope");
        let advice =
            if is_scope { "; give the client this scope, or create the rule with another --scope" } else { "" };
        bail!("log in: the provider has refused it: {why:?}{advice}");
    };
    Ok(pb::LoginCode { code, verifier, redirect_uri })
}

/// Serves connections side by side, because browsers open some that stay silent.
async fn answer_with(state: &str, listener: &TcpListener) -> QueryFields {
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => open.extend(accepted.map(|(stream, _)| read_query(stream))),
            Some(fields) = open.next() => {
                if let Some(fields) = fields.filter(|it| it.get("state").is_some_and(|it| it == state)) {
                    return fields;
                }
            }
        }
    }
}

async fn read_query(mut stream: TcpStream) -> Option<QueryFields> {
    let mut lines = BufReader::new((&mut stream).take(REQUEST_BYTES_MAX)).lines();
    let first = lines.next_line().await.ok()??;
    while lines.next_line().await.is_ok_and(|line| line.is_some_and(|line| !line.is_empty())) {}
    stream.write_all(ANSWER).await.ok()?;
    let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
    let pairs = first.split(' ').nth(1)?.split_once('?')?.1.split('&').filter_map(|pair| pair.split_once('='));
    Some(pairs.map(|(name, value)| (decode(name), decode(value))).collect())
}
