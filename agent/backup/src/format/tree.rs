//! Writes and reads trees. The JSON of a million entries has 250 MB, so a large tree is in memory only
//! in its compressed form.

use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::num::NonZeroU32;

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::pack::{compress, narrow};
use super::{Blob, BlobKind, ContentId, TreeNode, decompress};
use crate::error::{RepoError, Result};

/// The only entry of a snapshot's top tree. The format has no other place for the metadata of the root.
pub(crate) const ROOT_NAME: &str = "data";
/// Deeper directories fail a snapshot, and count as damage in a repository.
pub(crate) const DEPTH_MAX: usize = 2048;
/// A longer tree is handled as a stream.
const PLAIN_BYTES_MAX: usize = 1 << 20;

/// Collects the entries of one directory, in the order of their names.
pub(crate) struct TreeBuilder {
    plain: Vec<u8>,
    /// One zstd frame for each part of the JSON that has left `plain`.
    packed: Vec<u8>,
    hash: Context,
    length: usize,
    has_nodes: bool,
}

impl TreeBuilder {
    pub(crate) fn new() -> Self {
        Self {
            plain: br#"{"nodes":["#.into(),
            packed: Vec::new(),
            hash: Context::new(&SHA256),
            length: 0,
            has_nodes: false,
        }
    }

    pub(crate) fn add(&mut self, node: &TreeNode) {
        self.begin_node();
        serde_json::to_writer(self, node).expect("a node can be written to memory");
    }

    /// Adds a node that is serialized already.
    pub(crate) fn add_json(&mut self, json: &[u8]) {
        self.begin_node();
        self.write_all(json).expect("a node can be written to memory");
    }

    fn begin_node(&mut self) {
        if std::mem::replace(&mut self.has_nodes, true) {
            self.plain.push(b',');
        }
    }

    pub(crate) fn finish(mut self) -> Result<Blob<'static>> {
        self.plain.extend(b"]}\n");
        self.pack();
        let uncompressed_length = NonZeroU32::new(narrow(self.length)?);
        let id = ContentId::from_digest(self.hash.finish());
        Ok(Blob { kind: BlobKind::Tree, id, bytes: self.packed.into(), uncompressed_length })
    }

    fn pack(&mut self) {
        self.hash.update(&self.plain);
        self.length += self.plain.len();
        self.packed.append(&mut compress(&self.plain));
        self.plain.clear();
    }
}

impl Write for TreeBuilder {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.plain.extend_from_slice(bytes);
        if self.plain.len() >= PLAIN_BYTES_MAX {
            self.pack();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Verifies a decrypted tree, and calls `visit` for each entry. The names are safe, sorted and unique.
pub(crate) fn each_node(
    id: ContentId,
    bytes: Bytes,
    length: Option<NonZeroU32>,
    visit: &mut dyn FnMut(TreeNode) -> Result<()>,
) -> Result<()> {
    let damaged = || RepoError::damaged(format_args!("the directory list {}", id.short()));
    let mut nodes = NodeVisitor { visit, previous: Vec::new(), failure: None };
    let parsed = if let Some(length) = length.filter(|length| length.get() as usize > PLAIN_BYTES_MAX) {
        let open = || zstd::Decoder::with_buffer(&bytes[..]).map(|json| BufReader::new(json.take(length.get().into())));
        if open().and_then(hash).ok() != Some(id) {
            return Err(damaged());
        }
        nodes.deserialize(&mut serde_json::Deserializer::from_reader(open().map_err(|_| damaged())?))
    } else {
        nodes
            .deserialize(&mut serde_json::Deserializer::from_slice(&decompress(id, bytes, length).ok_or_else(damaged)?))
    };
    parsed.map_err(|_| nodes.failure.unwrap_or_else(damaged))
}

fn hash(mut input: impl BufRead) -> io::Result<ContentId> {
    let mut hash = Context::new(&SHA256);
    while let part @ [_, ..] = input.fill_buf()? {
        hash.update(part);
        let length = part.len();
        input.consume(length);
    }
    Ok(ContentId::from_digest(hash.finish()))
}

/// Reads the object of a tree, and the list `nodes` in it.
struct NodeVisitor<'a> {
    visit: &'a mut dyn FnMut(TreeNode) -> Result<()>,
    previous: Vec<u8>,
    failure: Option<RepoError>,
}

impl<'de> DeserializeSeed<'de> for &mut NodeVisitor<'_> {
    type Value = ();

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for &mut NodeVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a tree")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            if key == "nodes" {
                map.next_value_seed(NodeList(self))?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while let Some(node) = list.next_element::<TreeNode>()? {
            if !node.has_safe_name() || node.name <= self.previous {
                return Err(de::Error::custom("invalid name"));
            }
            self.previous.clone_from(&node.name);
            (self.visit)(node).map_err(|error| de::Error::custom(self.failure.insert(error)))?;
        }
        Ok(())
    }
}

struct NodeList<'a, 'b>(&'a mut NodeVisitor<'b>);

impl<'de> DeserializeSeed<'de> for NodeList<'_, '_> {
    type Value = ();

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_seq(self.0)
    }
}
