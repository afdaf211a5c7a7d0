//! The call `POST /build`. The body is the context, and the answer is a stream of JSON lines.

use std::collections::{BTreeMap, HashMap, HashSet};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_builder::{BuildError, BuildErrorKind, BuildEvent, NoCache, StepNumber, StepOutcome, WHOLE_BUILD};
use skep_wire::build::session::UPLOAD_URL;

use super::BuildOutput;
use super::exporter::Export;
use super::job::{BuildFailure, ClientBuild, event_queue};
use super::options::FrontendOptions;
use super::progress::Vertexes;
use super::session::SessionClient;
use crate::call::Call;
use crate::endpoint::{Answer, blocking};
use crate::error::HttpError;
use crate::model::Ulimit;
use crate::request::{Query, parse_json, registry_logins};

/// Parameters of the query that have the same names as options.
const SAME_NAMES: &str = "target platform memory memswap cpushares cpuperiod cpuquota cpusetcpus cpusetmems";
/// Other parameters, each with the name of its option.
const RENAMED: [(&str, &str); 4] = [
    ("dockerfile", "filename"),
    ("networkmode", "force-network-mode"),
    ("shmsize", "shm-size"),
    ("cgroupparent", "cgroup-parent"),
];

/// Builds an image.
pub(crate) async fn build(mut call: Call) -> Answer {
    let options = options(&call.query)?;
    let tags: Vec<String> = call.query.all("t").filter(|tag| !tag.is_empty()).map(str::to_owned).collect();
    let mut client = SessionClient { logins: registry_logins(call.header("x-registry-config")), ..Default::default() };
    if let Some(id) = call.query.optional("session") {
        client.session = call.api.build_sessions.find(id).await;
    }
    *client.body.get_mut() = Some(call.body.pieces());
    let (events, mut progress) = event_queue();
    let build = ClientBuild::new(&call.api, client, outputs(&call.query, &tags)?, events)?;
    let mut request = build.request(&options).await?;
    let mut lines = match (call.query.text("version"), call.query.flag("q")) {
        ("2", _) => BuildLines::Trace(Vertexes::new("")),
        (_, true) => BuildLines::Quiet,
        (_, false) => BuildLines::Text(HashSet::new()),
    };
    if !matches!(lines, BuildLines::Trace(_)) {
        request.reports_all_instructions = true;
        if has_no_cache_source(&call).await? {
            request.no_cache = NoCache::All;
        }
    }
    // A send fails only if the client has disconnected. Then this future is dropped.
    call.progress(|sender| async move {
        let mut has_begun = false;
        let mut waiting = Vec::new();
        let forward = async {
            while let Some(event) = progress.recv().await {
                // The status waits for the first instruction, because a syntax error must get 400.
                has_begun |= matches!(&event, BuildEvent::Started { name, .. } if instruction(name).is_some());
                let is_early_warning = !has_begun && matches!(event, BuildEvent::Note { step: WHOLE_BUILD, .. });
                let line = lines.translate(event);
                if is_early_warning {
                    waiting.extend(line);
                } else if let Some(line) = line {
                    for line in std::mem::take(&mut waiting).into_iter().chain([line]) {
                        let _ = sender.send_json(&line).await;
                    }
                } else if has_begun {
                    let _ = sender.send("").await;
                }
            }
        };
        let last = match tokio::join!(async move { build.run(request).await }, forward).0 {
            Ok(delivery) => lines.success(&delivery.id, &tags),
            Err(BuildFailure::Builder(error)) if !has_begun && matches!(error.kind, BuildErrorKind::Invalid) => {
                return Err(HttpError::invalid(error.to_string()));
            }
            Err(failure) => vec![failure_line(&failure)],
        };
        for line in waiting.into_iter().chain(last) {
            let _ = sender.send_json(&line).await;
        }
        Ok(())
    })
    .await
}

/// Parses a parameter whose value is JSON.
fn parameter<T: DeserializeOwned + Default>(query: &Query, key: &str) -> Result<T, HttpError> {
    let Some(text) = query.optional(key).filter(|text| *text != "null") else { return Ok(T::default()) };
    parse_json(text.as_bytes()).map_err(|error| error.within(&format!("error reading {key}")))
}

fn options(query: &Query) -> Result<FrontendOptions, HttpError> {
    if query.flag("squash") {
        return Err(HttpError::invalid("Skep does not squash layers; copy the files into a last stage FROM scratch"));
    }
    let mut values = HashMap::new();
    let mut set = |key: &str, value: &str| drop(values.insert(key.to_owned(), value.to_owned()));
    for (parameter, key) in SAME_NAMES.split(' ').map(|name| (name, name)).chain(RENAMED) {
        set(key, query.text(parameter));
    }
    match query.text("remote") {
        "" => set("context", UPLOAD_URL),
        "client-session" => {}
        url => set("context", url),
    }
    for (key, prefix) in [("buildargs", "build-arg:"), ("labels", "label:")] {
        for (name, value) in parameter::<BTreeMap<String, Option<String>>>(query, key)? {
            if let Some(value) = value {
                set(&format!("{prefix}{name}"), &value);
            }
        }
    }
    let ulimits = parameter::<Vec<Ulimit>>(query, "ulimits")?.into_iter();
    set("ulimit", &ulimits.map(|it| format!("{}={}:{}", it.name, it.soft, it.hard)).collect::<Vec<_>>().join(","));
    set("add-hosts", &query.all("extrahosts").collect::<Vec<_>>().join(","));
    set("cache-from", &parameter::<Vec<String>>(query, "cachefrom")?.join(","));
    if query.flag("nocache") {
        set("no-cache", "");
    }
    if query.flag("pull") {
        set("image-resolve-mode", "pull");
    }
    Ok(FrontendOptions { values, ..FrontendOptions::default() })
}

fn outputs(query: &Query, tags: &[String]) -> Result<Vec<Export>, HttpError> {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Exporter {
        r#type: String,
        attrs: HashMap<String, String>,
    }
    let exporters: Vec<Exporter> = parameter(query, "outputs")?;
    if exporters.is_empty() {
        return Ok(vec![BuildOutput::Image { tags: tags.to_vec(), push: false }.into()]);
    }
    let outputs = exporters.into_iter().filter(|it| it.r#type != "cacheonly").map(|mut it| {
        it.attrs.entry("name".to_owned()).or_insert_with(|| tags.join(","));
        Export::parse(&it.r#type, it.attrs)
    });
    outputs.collect()
}

/// Returns whether `cachefrom` names only missing images. Docker then uses no cache.
async fn has_no_cache_source(call: &Call) -> Result<bool, HttpError> {
    let (names, images) = (parameter::<Vec<String>>(&call.query, "cachefrom")?, call.api.config.images.clone());
    Ok(!names.is_empty() && blocking(move || names.iter().all(|name| images.get(name).is_err())).await)
}

/// Returns the line for a step such as `[2/5] RUN make`, or for a trigger, which has no number.
/// Returns `None` for internal steps.
fn instruction(name: &str) -> Option<String> {
    let Some((place, text)) = name.strip_prefix('[').and_then(|name| name.split_once("] ")) else {
        return name.starts_with(char::is_uppercase).then(|| format!("{name}\n"));
    };
    let position = place.rsplit(' ').next().filter(|position| position.contains('/'))?;
    Some(format!("Step {position} : {text}\n"))
}

/// The form of the answer.
enum BuildLines {
    /// Text. The set has the running instructions.
    Text(HashSet<StepNumber>),
    /// Only the id of the image.
    Quiet,
    /// BuildKit's progress messages, for `version=2`.
    Trace(Vertexes),
}

impl BuildLines {
    fn translate(&mut self, event: BuildEvent) -> Option<Value> {
        let running = match self {
            Self::Text(running) => running,
            Self::Quiet => return None,
            Self::Trace(vertexes) => {
                let trace = BASE64_STANDARD.encode(vertexes.translate(event).encode_to_vec());
                return Some(json!({"id": "moby.buildkit.trace", "aux": trace}));
            }
        };
        let text = match event {
            BuildEvent::Started { step, name } => {
                let line = instruction(&name)?;
                running.insert(step);
                line
            }
            BuildEvent::Output { is_stderr: false, data, .. } => String::from_utf8_lossy(&data).into_owned(),
            BuildEvent::Output { data, .. } => format!("\x1b[91m{}\x1b[0m", String::from_utf8_lossy(&data)),
            BuildEvent::Note { step: WHOLE_BUILD, text } => format!("[Warning] {text}\n"),
            BuildEvent::Note { text, .. } => format!(" ---> {text}\n"),
            BuildEvent::Finished { step, outcome } if running.remove(&step) && outcome == StepOutcome::Cached => {
                " ---> Using cache\n".to_owned()
            }
            _ => return None,
        };
        Some(json!({"stream": text}))
    }

    fn success(&self, id: &str, tags: &[String]) -> Vec<Value> {
        match self {
            Self::Quiet => vec![json!({"stream": format!("{id}\n")})],
            Self::Trace(_) => vec![json!({"id": "moby.image.id", "aux": {"ID": id}})],
            Self::Text(_) => {
                let built = format!("Successfully built {:.12}\n", id.trim_start_matches("sha256:"));
                let names = tags.iter().filter_map(|tag| skep_image::parse_reference(tag).ok());
                let tagged = names.map(|name| json!({"stream": format!("Successfully tagged {}\n", name.familiar())}));
                [json!({"aux": {"ID": id}}), json!({"stream": built})].into_iter().chain(tagged).collect()
            }
        }
    }
}

fn failure_line(failure: &BuildFailure) -> Value {
    if let BuildFailure::Builder(BuildError { kind: BuildErrorKind::Exit(code), command: Some(command), .. }) = failure
    {
        let message = format!("The command '{command}' returned a non-zero code: {code}");
        return json!({"errorDetail": {"code": code, "message": message}, "error": message});
    }
    json!({"errorDetail": {"message": failure.to_string()}, "error": failure.to_string()})
}
