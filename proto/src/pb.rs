//! The generated messages, clients and servers of `skep/v1/*.proto`. The comments are in the proto
//! files.
#![expect(
    missing_docs,
    unused_qualifications,
    clippy::allow_attributes,
    clippy::missing_errors_doc,
    clippy::too_many_lines,
    reason = "generated code"
)]

tonic::include_proto!("skep.v1");

/// All proto files as an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.binpb"));
