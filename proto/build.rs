//! Compiles the proto files. The compiler is written in Rust, so `protoc` is not required.

use std::error::Error;
use std::path::Path;

use protox::prost::Message;

const FILES: &[&str] = &[
    "types",
    "container",
    "stack",
    "objects",
    "network",
    "store",
    "dispatcher",
    "logs",
    "ca",
    "control",
    "local",
    "raft",
    "access",
    "volumes",
];

#[expect(clippy::disallowed_methods, reason = "a build script: writes the descriptors")]
fn main() -> Result<(), Box<dyn Error>> {
    let paths: Vec<String> = FILES.iter().map(|name| format!("skep/v1/{name}.proto")).collect();
    for path in &paths {
        println!("cargo::rerun-if-changed={path}");
    }
    let descriptors = protox::compile(&paths, [Path::new(".")])?;
    std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("descriptors.binpb"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        .bytes(".skep.v1.ImageUpload.data")
        .bytes(".skep.v1.LogLine.data")
        .bytes(".skep.v1.StackRevision.snapshot")
        // Box this large field, because only one chunk of a snapshot uses it. The box keeps the
        // other chunks small.
        .boxed(".skep.v1.SnapshotChunk.cluster")
        .boxed(".skep.v1.TunnelPart.copy")
        .boxed(".skep.v1.AgentMessage.message.hello")
        .boxed(".skep.v1.AgentMessage.message.description")
        .boxed(".skep.v1.BackupPart.part.chunk")
        // Box these large variants. Otherwise, each of the thousands of small changes in a Raft
        // entry would need as much memory as the largest variant.
        .boxed(".skep.v1.Change.change.put_cluster")
        .boxed(".skep.v1.Change.change.put_node")
        .boxed(".skep.v1.Change.change.create_service")
        .boxed(".skep.v1.Change.change.update_service")
        .boxed(".skep.v1.Change.change.change_stack")
        .boxed(".skep.v1.Change.change.set_volume_move")
        // Box the spec, which has about two kilobytes. Otherwise, each layer of the gRPC server
        // would copy it.
        .boxed(".skep.v1.CreateServiceRequest.spec")
        .btree_map(".")
        .compile_fds(descriptors)?;
    Ok(())
}
