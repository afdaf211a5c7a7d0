//! Translates the events of a build to BuildKit's progress messages, in which a step is a *vertex*.

use std::collections::{HashMap, HashSet};

use bollard_buildkit_proto::google::protobuf::Timestamp;
use bollard_buildkit_proto::moby::buildkit::v1::{StatusResponse, Vertex, VertexLog, VertexStatus, VertexWarning};
use skep_builder::{BuildEvent, StepNumber, StepOutcome, WHOLE_BUILD};
use skep_image::Digest;
use skep_wire::build::CANCELLED;

use crate::call::now_ns;

/// The running steps of a build.
pub(super) struct Vertexes {
    /// Makes the digests unique, because a client shows the steps of several builds together.
    build: String,
    running: HashMap<StepNumber, Vertex>,
    warnings: HashSet<String>,
}

impl Vertexes {
    pub(super) fn new(build: &str) -> Self {
        Self { build: build.to_owned(), running: HashMap::new(), warnings: HashSet::new() }
    }

    fn digest(&self, step: StepNumber) -> String {
        Digest::of(format!("{} {step}", self.build).as_bytes()).to_string()
    }

    pub(super) fn translate(&mut self, event: BuildEvent) -> StatusResponse {
        let now = Some(timestamp(now_ns()));
        let log = |step, stream, msg| VertexLog { vertex: self.digest(step), timestamp: now, stream, msg };
        let mut status = StatusResponse::default();
        match event {
            BuildEvent::Started { step, name } => {
                let vertex = Vertex { digest: self.digest(step), name, started: now, ..Vertex::default() };
                status.vertexes.push(vertex.clone());
                self.running.insert(step, vertex);
            }
            BuildEvent::Output { step, is_stderr, data } => {
                status.logs.push(log(step, if is_stderr { 2 } else { 1 }, data.into()));
            }
            BuildEvent::Note { step: WHOLE_BUILD, text } => {
                if self.warnings.insert(text.clone()) {
                    // Docker's clients drop a warning that belongs to no step.
                    let digest = self.digest(StepNumber::MAX);
                    if self.warnings.len() == 1 {
                        let name = "[internal] check the Dockerfile and the options".to_owned();
                        status.vertexes.push(Vertex {
                            digest: digest.clone(),
                            name,
                            started: now,
                            completed: now,
                            ..Vertex::default()
                        });
                    }
                    status.warnings.push(VertexWarning {
                        vertex: digest,
                        level: 1,
                        short: text.into(),
                        ..Default::default()
                    });
                }
            }
            BuildEvent::Note { step, text } => status.logs.push(log(step, 2, format!("{text}\n").into())),
            BuildEvent::Transfer { step, name, bytes, total_bytes, is_done } => status.statuses.push(VertexStatus {
                id: name,
                vertex: self.digest(step),
                name: String::new(),
                current: bytes.cast_signed(),
                total: total_bytes.cast_signed(),
                timestamp: now,
                started: self.running.get(&step).and_then(|vertex| vertex.started),
                completed: now.filter(|_| is_done),
            }),
            BuildEvent::Finished { step, outcome } => {
                let cached = outcome == StepOutcome::Cached;
                let error = match outcome {
                    StepOutcome::Done | StepOutcome::Cached => String::new(),
                    StepOutcome::Failed(reason) => reason,
                    StepOutcome::Cancelled => CANCELLED.to_owned(),
                };
                status.vertexes.extend(self.running.remove(&step).map(|it| Vertex {
                    completed: now,
                    cached,
                    error,
                    ..it
                }));
            }
        }
        status
    }
}

pub(super) fn timestamp(at_ns: u64) -> Timestamp {
    let nanos = i32::try_from(at_ns % 1_000_000_000).unwrap_or_default();
    Timestamp { seconds: (at_ns / 1_000_000_000).cast_signed(), nanos }
}
