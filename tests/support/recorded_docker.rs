//! A socket with the answers of a Docker manager, for the tests of `skep migrate`.
//!
//! `recorded_docker.json` has answers of dockerd 28.5, without some large fields. Its swarm has the
//! manager n1, the worker n2, the stack `shop`, and the services `everything`, `files` and `job`.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::{Arc, Mutex};

use serde_json::Value;

/// Returns the recorded answers by their paths.
pub(crate) fn answers() -> Value {
    serde_json::from_str(include_str!("recorded_docker.json")).unwrap()
}

/// A Docker that answers only GET requests. Any other request ends it, so the command fails.
pub(crate) struct RecordedDocker {
    /// The value for `--from`.
    pub(crate) address: String,
    bodies: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
}

impl RecordedDocker {
    pub(crate) fn start(socket: &Path, answers: &Value) -> Self {
        let docker = Self { address: format!("unix://{}", socket.display()), bodies: Arc::default() };
        answers
            .as_object()
            .unwrap()
            .iter()
            .for_each(|(path, answer)| docker.set(path, answer.to_string().into_bytes()));
        let (listener, bodies) = (UnixListener::bind(socket).unwrap(), Arc::clone(&docker.bodies));
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let head: Vec<String> =
                    BufReader::new(&stream).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
                let Some(line) = head.first() else { continue };
                let path = line.strip_prefix("GET ").expect("Docker is only read").split(['?', ' ']).next().unwrap();
                let body = bodies.lock().unwrap().get(path).cloned();
                let (status, body) = body.map_or(("404 Not Found", Vec::new()), |body| ("200 OK", body));
                let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", body.len());
                let _ = stream.write_all(&[head.into_bytes(), body].concat());
            }
        });
        docker
    }

    /// Sets the answer for a path, whatever the query is.
    pub(crate) fn set(&self, path: &str, body: Vec<u8>) {
        self.bodies.lock().unwrap().insert(path.to_owned(), body);
    }
}
