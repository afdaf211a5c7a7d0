//! Compiles the proto files. The compiler is written in Rust, so `protoc` is not required.

use std::error::Error;
use std::ops::Range;
use std::path::Path;

use protox::prost::Message;
use protox::prost_reflect::prost_types::FileDescriptorSet;
use protox::prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

/// The field with this number plus N is derived from the field N. See `src/derived.rs`.
const DERIVED_OFFSET: u32 = 1000;

const FILES: &[&str] = &[
    "types",
    "container",
    "stack",
    "images",
    "objects",
    "network",
    "problems",
    "rights",
    "routes",
    "store",
    "dispatcher",
    "logs",
    "ca",
    "certificates",
    "changes",
    "control",
    "automation",
    "local",
    "raft",
    "access",
    "volumes",
    "standbys",
    "backups",
    "rescue",
    "follow",
    "history",
    "node",
];

#[expect(clippy::disallowed_methods, reason = "a build script: writes the descriptors")]
fn main() -> Result<(), Box<dyn Error>> {
    let paths: Vec<String> = FILES.iter().map(|name| format!("skep/v1/{name}.proto")).collect();
    for path in &paths {
        println!("cargo::rerun-if-changed={path}");
    }
    let mut descriptors = protox::compile(&paths, [Path::new(".")])?;
    keep_only_comments(&mut descriptors);
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&out).join("descriptors.binpb"), descriptors.encode_to_vec())?;
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    std::fs::write(Path::new(&out).join("derived.rs"), derived_table(&pool))?;
    std::fs::write(Path::new(&out).join("new_fields.rs"), new_fields_table(&pool)?)?;
    for message in descriptors.file.iter_mut().flat_map(|file| &mut file.message_type) {
        message.field.retain(|field| field.number().unsigned_abs() < DERIVED_OFFSET);
    }
    tonic_prost_build::configure()
        .bytes(".skep.v1.HolderAnswer.data")
        .bytes(".skep.v1.HolderCall.data")
        .bytes(".skep.v1.ImageUpload.data")
        .bytes(".skep.v1.LinkPart.data")
        .bytes(".skep.v1.LogLine.data")
        .bytes(".skep.v1.SnapshotChunk.audit")
        .bytes(".skep.v1.StackRevision.snapshot")
        // Box this large field, because only one chunk of a snapshot uses it. The box keeps the
        // other chunks small.
        .boxed(".skep.v1.SnapshotChunk.cluster")
        .boxed(".skep.v1.TunnelPart.copy")
        .boxed(".skep.v1.EdgeItem.item.route")
        .boxed(".skep.v1.TunnelPart.guest")
        .boxed(".skep.v1.AgentMessage.message.hello")
        .boxed(".skep.v1.AgentMessage.message.description")
        .boxed(".skep.v1.BackupPart.part.chunk")
        .boxed(".skep.v1.NetworkUpdate.nodes")
        .boxed(".skep.v1.NodeData.marks")
        // Box these large variants. Otherwise, each of the thousands of small changes in a Raft
        // entry would need as much memory as the largest variant.
        .boxed(".skep.v1.Change.change.put_cluster")
        .boxed(".skep.v1.Change.change.put_node")
        .boxed(".skep.v1.Change.change.set_notify")
        .boxed(".skep.v1.Change.change.set_route_pause")
        .boxed(".skep.v1.Change.change.set_follower")
        .boxed(".skep.v1.Change.change.set_release_record")
        .boxed(".skep.v1.Change.change.set_former_service")
        .boxed(".skep.v1.Change.change.set_login_rule")
        .boxed(".skep.v1.Change.change.add_login")
        .boxed(".skep.v1.Change.change.set_certificates")
        .boxed(".skep.v1.SnapshotChunk.certificate_issuers")
        .boxed(".skep.v1.Change.change.create_service")
        .boxed(".skep.v1.Change.change.update_service")
        .boxed(".skep.v1.Change.change.change_stack")
        .boxed(".skep.v1.Change.change.set_volume_move")
        .boxed(".skep.v1.Change.change.set_backup_record")
        // Box the spec, which has about two kilobytes. Otherwise, each layer of the gRPC server
        // would copy it.
        .boxed(".skep.v1.CreateServiceRequest.spec")
        .type_attribute(".skep.v1.FirstWrites", "#[derive(Eq)]")
        .type_attribute(".skep.v1.ReplicaVolumes", "#[derive(Eq)]")
        .skip_debug([".skep.v1.BackupSecrets", ".skep.v1.FollowerSecrets", ".skep.v1.StoredLoginRule"])
        .btree_map(".")
        .compile_fds(descriptors)?;
    Ok(())
}

/// Makes the descriptors small. Also moves each comment in front of its field, because grpcurl
/// shows no other comments.
fn keep_only_comments(descriptors: &mut FileDescriptorSet) {
    for info in descriptors.file.iter_mut().flat_map(|file| &mut file.source_code_info) {
        info.location.retain_mut(|location| {
            if let Some(comment) = location.trailing_comments.take() {
                location.leading_comments.get_or_insert_default().push_str(&comment);
            }
            // Whole definitions have paths of even length. Clients sort them by their positions.
            location.path.len() % 2 == 0
        });
    }
}

/// Returns the body of `DerivedFields::of_call`.
fn derived_table(pool: &DescriptorPool) -> String {
    let mut arms = String::new();
    for service in pool.services() {
        for call in service.methods() {
            if let Some(fields) = derived_fields(&call.output()) {
                arms += &format!("\"/{}/{}\" => Some({fields}),\n", service.full_name(), call.name());
            }
        }
    }
    format!("match path {{ {arms} _ => None }}")
}

fn derived_fields(message: &MessageDescriptor) -> Option<String> {
    let mut list = String::new();
    for field in message.fields() {
        let derivation = match (field.kind(), message.get_field(DERIVED_OFFSET + field.number())) {
            (Kind::Bytes, Some(_)) => Some("IdText".to_owned()),
            (Kind::String, Some(_)) => Some("Repeat".to_owned()),
            // The chunks of a backup must keep their stored form.
            (Kind::Message(inner), _) if inner.name() != "SnapshotChunk" && inner != *message => {
                derived_fields(&inner).map(|fields| format!("Inside({fields})"))
            }
            _ => None,
        };
        list.extend(derivation.map(|derivation| format!("({}, {derivation}),", field.number())));
    }
    (!list.is_empty()).then(|| format!("DerivedFields(&[{list}])"))
}

/// The numbers of the fields that need the newest feature level.
const NEW_NUMBERS: Range<u32> = 300..350;

/// The numbers that were new in the last release.
const RELEASED_NUMBERS: Range<u32> = 950..1000;

/// Returns the tables of `NewFields`. A streamed request is never read whole, so it cannot have such fields.
fn new_fields_table(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let table = |name: &str, numbers| -> Result<String, Box<dyn Error>> {
        let message = pool.get_message_by_name(name).ok_or_else(|| format!("no message is named {name}"))?;
        Ok(new_fields(&message, &numbers).unwrap_or_else(|| "NewFields(&[])".to_owned()))
    };
    let mut calls = String::new();
    for service in pool.services() {
        for call in service.methods().filter(|call| !call.is_client_streaming()) {
            if let Some(fields) = new_fields(&call.input(), &NEW_NUMBERS) {
                calls += &format!("(\"/{}/{}\", {fields}),\n", service.full_name(), call.name());
            }
        }
    }
    Ok(format!(
        "const OF_CALLS: &[(&str, NewFields)] = &[{calls}]; const OF_CHANGE: NewFields = {}; const OF_SERVICE: NewFields = {};
        const RELEASED_OF_CREATE: NewFields = {};",
        table("skep.v1.Change", NEW_NUMBERS)?,
        table("skep.v1.ServiceSpec", NEW_NUMBERS)?,
        table("skep.v1.CreateServiceRequest", RELEASED_NUMBERS)?
    ))
}

fn new_fields(message: &MessageDescriptor, numbers: &Range<u32>) -> Option<String> {
    let mut list = String::new();
    for field in message.fields() {
        let entry = match field.kind() {
            _ if numbers.contains(&field.number()) => Some(format!("NewField::Named({:?})", field.name())),
            Kind::Message(inner) if inner != *message => {
                new_fields(&inner, numbers).map(|it| format!("NewField::Inside({it})"))
            }
            _ => None,
        };
        list.extend(entry.map(|entry| format!("({}, {entry}),", field.number())));
    }
    (!list.is_empty()).then(|| format!("NewFields(&[{list}])"))
}
