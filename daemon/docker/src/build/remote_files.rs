//! Lets a client read files from a URL or a git repository through the daemon.
//!
//! buildx does so for `-f URL` and `bake URL`, and looks for a policy file in every remote context.
//! It describes the download as a small graph. This file turns such a graph into a Dockerfile.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;

use bollard_buildkit_proto::fsutil::types::Stat;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::{ReadFileRequest, ReadFileResponse, StatFileResponse};
use bollard_buildkit_proto::pb::op::Op;
use bollard_buildkit_proto::pb::{self, file_action};
use prost::Message;
use skep_builder::{BuildRequest, BuiltImage, ContextSource, DockerfileSource, FolderEntry, FolderEntryKind};
use tonic::Status;

use super::job::BuildFailure;
use crate::endpoint::blocking;

/// The features of LLB without which a client refuses to send such a graph.
pub(super) const CAPABILITIES: &str = "constraints platform meta.description file.base source.http source.git \
    source.git.fullurl source.git.keepgitdir source.git.httpauth source.git.knownsshhosts source.git.mountsshsock \
    source.git.subdir source.git.checksum source.git.skipsubmodules";

/// Maximum size of a file that a client reads. A larger file is refused.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// Returns the build that has the same files as a graph, if the graph only downloads them.
pub(super) fn request_for(graph: &pb::Definition) -> Option<BuildRequest> {
    let operations = graph.def.iter().map(|encoded| Some(pb::Op::decode(encoded.as_slice()).ok()?.op));
    let operations = operations.collect::<Option<Vec<_>>>()?;
    let (source, unpacks) = match operations.as_slice() {
        [Some(Op::Source(source)), None] => (source, false),
        [Some(Op::Source(source)), Some(Op::File(file)), None] if only_unpacks(file) => (source, true),
        _ => return None,
    };
    let mut request = BuildRequest { context: ContextSource::Empty, ..BuildRequest::default() };
    let attribute = |key: &str| source.attrs.get(key).cloned();
    let instruction = match source.identifier.split_once("://")? {
        ("git", rest) if !unpacks => {
            let fragment = rest.find('#').map_or("", |start| &rest[start..]);
            let options = [
                attribute("git.checksum").map(|commit| format!("checksum={commit}")),
                attribute("git.keepgitdir").map(|value| format!("keep-git-dir={value}")),
                attribute("git.skipsubmodules").map(|value| format!("submodules={}", value != "true")),
            ];
            let query = Vec::from_iter(options.into_iter().flatten()).join("&");
            request.context = ContextSource::Url(format!("{}?{query}{fragment}", attribute("git.fullurl")?));
            "COPY . /"
        }
        ("http" | "https", _) if unpacks => {
            request.context = ContextSource::Url(source.identifier.clone());
            "COPY . /"
        }
        ("http" | "https", _) => {
            request.arguments =
                [("URL".into(), source.identifier.clone()), ("NAME".into(), attribute("http.filename")?)].into();
            "ARG URL NAME\nADD ${URL} /${NAME}"
        }
        _ => return None,
    };
    let text = format!("FROM scratch AS download\n{instruction}").into();
    request.dockerfile = DockerfileSource::Text { name: "download".to_owned(), text, ignore: Some(Vec::new()) };
    Some(request)
}

fn only_unpacks(file: &pb::FileOp) -> bool {
    let [pb::FileAction { action: Some(file_action::Action::Copy(copy)), .. }] = file.actions.as_slice() else {
        return false;
    };
    copy.attempt_unpack_docker_compatibility && copy.dest == "/"
}

/// Finds a regular file. Clients recognize a missing one by the words "no such file".
fn find(image: &BuiltImage, path: &str) -> Result<(FolderEntry, PathBuf), Status> {
    let name = path.trim_start_matches("./").trim_start_matches('/').as_bytes();
    let mut files = image.files().map_err(BuildFailure::from)?.into_iter();
    match files.find(|(entry, _)| entry.path == name) {
        Some(file) if file.0.kind == FolderEntryKind::File => Ok(file),
        Some(_) => Err(Status::unknown(format!("failed to read {path}: it is not a regular file"))),
        None => Err(Status::not_found(format!("failed to read {path}: no such file"))),
    }
}

/// Answers `LLBBridge/StatFile`.
pub(super) async fn stat(image: BuiltImage, path: String) -> Result<StatFileResponse, Status> {
    blocking(move || {
        let (entry, _) = find(&image, &path)?;
        let (mode, size, mod_time) = (entry.mode & 0o777, entry.size_bytes.cast_signed(), entry.modified_ns);
        Ok(StatFileResponse { stat: Some(Stat { path, mode, size, mod_time, ..Stat::default() }) })
    })
    .await
}

/// Answers `LLBBridge/ReadFile`.
pub(super) async fn read(image: BuiltImage, request: ReadFileRequest) -> Result<ReadFileResponse, Status> {
    blocking(move || {
        let (entry, content) = find(&image, &request.file_path)?;
        let range = request.range.map(|range| (range.offset.cast_unsigned(), range.length.cast_unsigned()));
        let (offset, length) = range.unwrap_or((0, entry.size_bytes));
        if length.min(entry.size_bytes) > FILE_BYTES_MAX {
            return Err(Status::unknown(format!("failed to read {}: it is larger than 8 MiB", request.file_path)));
        }
        let (mut file, mut data) = (File::open(content)?, Vec::new());
        file.seek(SeekFrom::Start(offset))?;
        file.take(length).read_to_end(&mut data)?;
        Ok(ReadFileResponse { data })
    })
    .await
}
