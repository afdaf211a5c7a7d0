//! Reads a Compose project from a request. No path and no variable leads to this machine.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use skep_compose::{LoadOptions, LocalFiles, PathFacts, ProjectFiles, Stack, absolute_path};
use skep_proto::model::ServiceName;
use skep_proto::pb;

/// The folder of the project, which exists on no machine. It is deep, so that a path such as
/// `../../shared` stays below [`LEVEL`].
const FOLDER: &str = "/<client>/<client>/<client>/<client>/<client>/<client>";
const LEVEL: &str = "/<client>";
const MAIN_FILE: &str = "compose.yaml";

/// Maximum sum of all reads in bytes. A project can name the same large file many times.
const READ_BYTES_MAX: usize = 64 << 20;
/// A project that takes longer is refused, because other calls wait for the parser.
const READ_TIME_MAX: Duration = Duration::from_secs(20);

struct SentFiles<'a> {
    files: BTreeMap<String, &'a [u8]>,
    read_bytes: Cell<usize>,
    deadline: Instant,
}

impl ProjectFiles for SentFiles<'_> {
    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, "it was not sent; add it to the files of the request");
        let content = self.files.get(&absolute_path(FOLDER, path)).ok_or_else(missing)?;
        self.read_bytes.set(self.read_bytes.get() + content.len());
        if self.read_bytes.get() > READ_BYTES_MAX {
            return Err(io::Error::other("the stack uses its files too often; split it"));
        }
        Ok(content.to_vec())
    }

    fn deadline(&self) -> Option<Instant> {
        Some(self.deadline)
    }

    fn time_zone_rule(&self, name: &str) -> Result<String, String> {
        // A name without a dot cannot leave the time zone database.
        let zone = if name.contains('.') { None } else { skep_proto::sys::time_zone(name).ok() };
        zone.map(|zone| zone.rule().to_owned()).ok_or_else(|| {
            format!("find the time zone {name:?}: give a name such as Europe/Berlin, or install tzdata on the managers")
        })
    }
}

impl SentFiles<'_> {
    /// Returns what the client has at a path, as far as the request shows it. A name with an extension
    /// counts as a file, so that no task gets a folder in its place.
    fn look_at(&self, path: &str) -> LocalFiles {
        let folder = format!("{path}/");
        if self.files.range(folder.clone()..).next().is_some_and(|(name, _)| name.starts_with(&folder)) {
            LocalFiles::Folder
        } else if self.files.contains_key(path) || Path::new(path).extension().is_some() {
            LocalFiles::File
        } else {
            LocalFiles::Missing
        }
    }
}

/// Converts the files of the request to a stack. `services` are the deployed ones. The error
/// completes "failed to".
pub(super) fn read(request: &pb::DeployComposeRequest, services: &[pb::ServiceSpec]) -> Result<Stack, String> {
    if ServiceName::new(&request.name).is_err() {
        let rule = "a name has 1 to 63 letters, digits, '-' or '_', and begins and ends with a letter or digit";
        return Err(format!("use {:?} as the name of a stack: {rule}", request.name));
    }
    let mut files: BTreeMap<_, _> =
        request.files.iter().map(|(path, content)| (absolute_path(FOLDER, path), content.as_slice())).collect();
    files.insert(absolute_path(FOLDER, MAIN_FILE), request.compose.as_bytes());
    let files = SentFiles { files, read_bytes: Cell::default(), deadline: Instant::now() + READ_TIME_MAX };
    let options = LoadOptions {
        name: Some(request.name.clone()),
        files: [MAIN_FILE.to_owned()].into_iter().chain(request.overrides.iter().cloned()).collect(),
        profiles: request.profiles.clone(),
        working_directory: FOLDER.to_owned(),
        environment: request.variables.clone(),
        ..LoadOptions::default()
    };
    let stack = skep_compose::load(&options, &files).and_then(|project| project.stack(&files));
    let mut stack = stack.map_err(|error| error.to_string())?;
    let facts = PathFacts {
        services,
        nodes: &[],
        is_on_node: false,
        can_renew: false,
        local: &|path| files.look_at(path),
        is_ignored: &|_| false,
    };
    let notices = stack.place_paths(&facts);
    stack.remarks.notices.extend(notices);
    stack.spec.services.iter().flat_map(|service| &service.spec).try_for_each(check_mounts)?;
    if let Some(mount) = stack.project_mounts.first() {
        return Err(format!("read {}: only `skep stack deploy` sends mounted files; use it, or a config", mount.place));
    }
    Ok(stack)
}

/// Refuses the mount of the client's files. The task would get an empty folder instead.
fn check_mounts(spec: &pb::ServiceSpec) -> Result<(), String> {
    let mut mounts = spec.task.iter().flat_map(|task| &task.container).flat_map(|container| &container.mounts);
    let Some(mount) = mounts.find(|mount| mount.source.starts_with(LEVEL)) else { return Ok(()) };
    Err(format!(
        "mount {} in service {}: the nodes do not have the folder of the Compose file; use a config, a volume or an \
         absolute path, or deploy with `skep stack deploy`",
        mount.source, spec.name
    ))
}

/// Rewrites the paths in a message, so that they are relative to the Compose file.
pub(super) fn with_client_paths(message: &str) -> String {
    let (mut message, mut folder, mut relative) = (message.replace(FOLDER, "."), FOLDER, "..".to_owned());
    while let Some(parent) = folder.strip_suffix(LEVEL).filter(|parent| !parent.is_empty()) {
        message = message.replace(parent, &relative);
        relative += "/..";
        folder = parent;
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_is_refused_after_the_deadline() {
        let files = [("/compose.yaml".to_owned(), b"services: {web: {image: a}}".as_slice())].into();
        let mut files = SentFiles { files, read_bytes: Cell::default(), deadline: Instant::now() + READ_TIME_MAX };
        let options = LoadOptions::default();
        let project = skep_compose::load(&options, &files).unwrap();
        files.deadline = Instant::now();
        for error in [project.stack(&files).unwrap_err(), skep_compose::load(&options, &files).unwrap_err()] {
            assert!(error.message.contains("takes too long"), "{error}");
        }
    }
}
