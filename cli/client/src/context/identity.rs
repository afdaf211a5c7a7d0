//! Gets a token for a rule without a secret: with the identity of a pipeline, or from a login in a browser.

use std::future::ready;
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context, anyhow, ensure};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use skep_proto::model::BearerToken;
use skep_proto::model::api_token::LoginRuleText;
use skep_proto::pb;
use skep_proto::pb::log_in_request::Proof;
use skep_proto::pb::rights_client::RightsClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};
use tower::service_fn;

use super::browser;
use super::choice::{HostChoice, parse_token, variable};
use super::failover::CommandScope;
use super::store::{ContextFile, StoredContext};
use crate::args::block_on;
use crate::connect::connect_main;
use crate::error::{all, message, usage};
use crate::exit::Exit;
use crate::format::units::human_duration;
use crate::host::DaemonHost;
use crate::output::{now, print, print_to_stderr};
use crate::remote::tcp;

/// The end of this command's login in Unix milliseconds.
static LOGIN_END: OnceLock<u64> = OnceLock::new();

/// Flags of `token login`.
#[derive(Args, Clone, Debug)]
pub(crate) struct TokenLoginFlags {
    /// Print the token for docker and other clients; a stored login is used if it has not expired
    #[arg(long)]
    print: bool,
}

/// Returns the token for one command.
pub(super) fn token_of(
    rule: &LoginRuleText,
    context: &StoredContext,
    scope: CommandScope,
) -> anyhow::Result<BearerToken> {
    let identity = if scope == CommandScope::Completion { None } else { pipeline_identity(rule)? };
    let (text, end) = match identity {
        Some(identity) => {
            let reply = block_on(exchange(rule, context, Proof::IdentityToken(identity)))?;
            (reply.text, reply.token.unwrap_or_default().expires_at)
        }
        None => stored_login(rule)?.ok_or_else(|| no_identity(rule))?,
    };
    LOGIN_END.get_or_init(|| end);
    parse_token(&text)
}

fn stored_login(rule: &LoginRuleText) -> anyhow::Result<Option<(String, u64)>> {
    Ok(ContextFile::read()?.logins.remove(&rule.to_string()).filter(|(_, end)| now().0 < *end))
}

/// Returns the next step after an error that the end of this command's login has caused.
pub(super) fn advice(error: &anyhow::Error) -> Option<&'static str> {
    let end = LOGIN_END.get().filter(|_| !message(error).is_empty())?;
    if now().0 >= *end {
        return Some("the login has expired during this command; an admin can choose longer ones with --login-expires");
    }
    let is_refused = error.downcast_ref::<Status>().is_some_and(|status| status.code() == Code::Unauthenticated);
    (is_refused && !is_in_pipeline()).then_some("your login has ended; run `skep token login`")
}

fn is_in_pipeline() -> bool {
    variable("CI").is_some()
}

fn no_identity(rule: &LoginRuleText) -> anyhow::Error {
    let name = &rule.name;
    if is_in_pipeline() {
        anyhow!(
            "log in as {name}: the job has no identity token; give it `permissions: {{id-token: write}}` on GitHub or \
             `enable-openid-connect: true` on Forgejo, or put one for the audience {rule} into SKEP_ID_TOKEN"
        )
    } else {
        anyhow!("use the rule {name}: you have no valid login; run `skep token login` with the same host or context")
    }
}

/// Runs `token login`.
///
/// # Errors
/// If the token in use is no rule, or if the login fails.
pub(crate) async fn log_in(choice: &HostChoice, flags: &TokenLoginFlags) -> anyhow::Result<Exit> {
    let (_, context) = choice.context()?;
    let rule = context.token.as_deref().and_then(LoginRuleText::parse).ok_or_else(|| {
        usage("failed to log in: SKEP_TOKEN or the context must have the text that `skep token create --issuer` prints")
    })?;
    let proof = match pipeline_identity(&rule)? {
        Some(identity) => Proof::IdentityToken(identity),
        None if is_in_pipeline() => return Err(no_identity(&rule)),
        None => {
            if let Some((text, _)) = stored_login(&rule)?.filter(|_| flags.print) {
                return print(&format!("{text}\n")).map(|()| Exit::Done);
            }
            let pages = call_manager(&rule, &context, async |mut rights| {
                rights.list_login_pages(pb::ListLoginPagesRequest {}).await
            })
            .await?;
            let page = pages.pages.into_iter().find(|page| page.name == rule.name).with_context(|| {
                format!(
                    "log in as {}: the rule is gone, or has no login in a browser; a pipeline sets SKEP_ID_TOKEN",
                    rule.name
                )
            })?;
            Proof::Code(browser::get_code(&page).await?)
        }
    };
    let is_person = matches!(proof, Proof::Code(_));
    let pb::CreateApiTokenReply { token, text } = exchange(&rule, &context, proof).await?;
    let pb::ApiToken { name, created_at, expires_at, .. } = token.unwrap_or_default();
    if is_person {
        ContextFile::change(|file| {
            file.logins.retain(|_, (_, end)| now().0 < *end);
            file.logins.insert(rule.to_string(), (text.clone(), expires_at));
            Ok(())
        })?;
    }
    let life = human_duration(std::time::Duration::from_millis(expires_at.saturating_sub(created_at)));
    print_to_stderr(&if is_person || flags.print {
        format!("Logged in as {name} for {}.", life.to_lowercase())
    } else {
        format!("The rule accepts this job as {name}. Each command logs in by itself.")
    })?;
    if flags.print {
        print(&format!("{text}\n"))?;
    }
    Ok(Exit::Done)
}

/// Returns the identity token from `SKEP_ID_TOKEN`, or from the runner of GitHub Actions or Forgejo.
fn pipeline_identity(rule: &LoginRuleText) -> anyhow::Result<Option<String>> {
    let runner = variable("ACTIONS_ID_TOKEN_REQUEST_URL").zip(variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN"));
    match (variable("SKEP_ID_TOKEN"), runner) {
        (None, Some((url, secret))) => {
            fetch(&url, &secret, rule).context("get the identity token of this job").map(Some)
        }
        (Some(given), _) if is_for_other_rule(&given, rule) => {
            Err(anyhow!("log in: SKEP_ID_TOKEN is for another rule, so it was not sent; request one for {rule}"))
        }
        (given, _) => Ok(given),
    }
}

/// A swarm that gets the identity token for another one could log in there.
fn is_for_other_rule(identity: &str, rule: &LoginRuleText) -> bool {
    let content = identity.split('.').nth(1).and_then(|part| URL_SAFE_NO_PAD.decode(part).ok()).unwrap_or_default();
    let claims: serde_json::Value = serde_json::from_slice(&content).unwrap_or_default();
    let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
    let rules: Vec<_> = audiences.iter().filter_map(|it| LoginRuleText::parse(it.as_str()?)).collect();
    !rules.is_empty() && !rules.contains(rule)
}

/// Uses curl, because it knows the proxies and the CAs of the runner.
fn fetch(url: &str, secret: &str, rule: &LoginRuleText) -> anyhow::Result<String> {
    let url = format!("{url}{}audience={rule}", if url.contains('?') { '&' } else { '?' });
    let mut curl = Command::new("curl");
    // Other users could read the secret in an argument.
    curl.args(["-qsSfg", "--max-time", "30", "--retry", "3", "--header", "@-", "--url", &url]);
    let started = curl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut curl =
        started.map_err(|error| anyhow!("curl does not start: {error}; install it, or set SKEP_ID_TOKEN"))?;
    writeln!(curl.stdin.take().context("curl has no input")?, "Authorization: Bearer {secret}")?;
    let output = curl.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or_default());
    let answer: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    answer["value"].as_str().map(str::to_owned).context("the answer of the runner has no token")
}

/// Makes a call at the first manager that proves its swarm and reaches a leader.
async fn call_manager<T>(
    rule: &LoginRuleText,
    context: &StoredContext,
    call: impl AsyncFn(RightsClient<Channel>) -> Result<Response<T>, Status>,
) -> anyhow::Result<T> {
    let own = DaemonHost::parse(&context.host)?;
    // Several `ssh` would ask their questions at once.
    let hosts = if let DaemonHost::Tcp(_) = own { context.swarm.candidates(&own.machines()) } else { vec![own] };
    let mut connections = FuturesUnordered::from_iter(hosts.iter().map(async |host| match host {
        DaemonHost::Tcp(hosts) => tcp::connect_to_swarm(&hosts[0], rule.digest, None).await,
        _ => connect_main(host).await,
    }));
    let mut faults = Vec::new();
    while let Some(connected) = connections.next().await {
        let Ok(stream) = connected.map_err(|error| faults.push(error)) else { continue };
        let mut stream = Some(TokioIo::new(stream));
        let connector = service_fn(move |_| ready(stream.take().ok_or(io::Error::from(io::ErrorKind::NotConnected))));
        match call(RightsClient::new(Endpoint::from_static("http://skep").connect_with_connector_lazy(connector))).await
        {
            Err(status) if status.code() == Code::Unavailable => faults.push(status.into()),
            answer => return Ok(answer?.into_inner()),
        }
    }
    Err(all(faults).expect_err("each address has a fault"))
}

async fn exchange(
    rule: &LoginRuleText,
    context: &StoredContext,
    proof: Proof,
) -> anyhow::Result<pb::CreateApiTokenReply> {
    let request = pb::LogInRequest { name: rule.name.clone(), proof: Some(proof) };
    call_manager(rule, context, async |mut rights| rights.log_in(request.clone()).await).await
}
