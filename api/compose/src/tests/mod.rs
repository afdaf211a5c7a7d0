//! Tests that read whole projects from files in memory.

mod backup;
mod dockerfile;
mod input;
mod keys;
mod loading;
mod paths;
mod refusals;
mod routes;
pub(crate) mod secrets;

use std::io;

use skep_proto::pb;

use crate::{ComposeError, LoadOptions, Project, ProjectFiles, Stack, load};

/// Files with their paths below `/app`.
struct Files<'a>(&'a [(&'a str, &'a str)]);

impl ProjectFiles for Files<'_> {
    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let found = self.0.iter().find(|(name, _)| path.strip_prefix("/app/") == Some(name));
        found.map(|(_, text)| text.as_bytes().to_vec()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn time_zone_rule(&self, name: &str) -> Result<String, String> {
        if name == "Asia/Tokyo" { Ok("JST-9".to_owned()) } else { Err(format!("find the time zone {name}")) }
    }
}

/// Returns the options for loading all files whose name begins with `compose`.
fn options(files: &[(&str, &str)]) -> LoadOptions {
    let variables = [("HOME", "/home/me"), ("TAG", "2"), ("EMPTY", "")];
    LoadOptions {
        name: Some("shop".to_owned()),
        files: files.iter().map(|(name, _)| (*name).to_owned()).filter(|name| name.starts_with("compose")).collect(),
        working_directory: "/app".to_owned(),
        environment: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        ..LoadOptions::default()
    }
}

fn project(files: &[(&str, &str)]) -> Result<Project, ComposeError> {
    load(&options(files), &Files(files))
}

fn try_stack(files: &[(&str, &str)]) -> Result<Stack, ComposeError> {
    project(files)?.stack(&Files(files))
}

fn stack(text: &str) -> Stack {
    try_stack(&[("compose.yaml", text)]).unwrap()
}

/// Returns a Compose file with one service, `web`. The text in `keys` starts on line 4.
fn web(keys: &str) -> String {
    let keys: Vec<String> = keys.lines().map(|line| format!("    {line}\n")).collect();
    format!("services:\n  web:\n    image: web\n{}", keys.concat())
}

impl Stack {
    fn service(&self, key: &str) -> &pb::ServiceSpec {
        let found = self.spec.services.iter().find(|service| service.name() == format!("shop_{key}"));
        found.unwrap().spec.as_ref().unwrap()
    }

    fn task(&self, key: &str) -> &pb::TaskSpec {
        self.service(key).task.as_ref().unwrap()
    }

    fn container(&self, key: &str) -> &pb::ContainerSpec {
        self.task(key).container.as_ref().unwrap()
    }

    fn notices(&self) -> Vec<String> {
        self.remarks.notices.iter().map(ToString::to_string).collect()
    }
}
