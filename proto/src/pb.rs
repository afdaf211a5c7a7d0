//! The generated messages, clients and servers of `skep/v1/*.proto`. The comments are in the proto
//! files.
#![expect(
    missing_docs,
    unused_qualifications,
    clippy::allow_attributes,
    clippy::large_enum_variant,
    clippy::missing_errors_doc,
    clippy::too_many_lines,
    reason = "generated code"
)]

tonic::include_proto!("skep.v1");

/// All proto files as an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.binpb"));

/// The services that programs of users may call. The others connect the nodes, and can change.
pub const PUBLIC_SERVICES: &[&str] = &[
    authority_server::SERVICE_NAME,
    automation_server::SERVICE_NAME,
    backups_server::SERVICE_NAME,
    certificates_server::SERVICE_NAME,
    cluster_images_server::SERVICE_NAME,
    control_server::SERVICE_NAME,
    followers_server::SERVICE_NAME,
    history_server::SERVICE_NAME,
    local_server::SERVICE_NAME,
    rights_server::SERVICE_NAME,
    routes_server::SERVICE_NAME,
    tunnels_server::SERVICE_NAME,
    volumes_server::SERVICE_NAME,
];
