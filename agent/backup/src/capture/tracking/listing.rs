//! Keeps the entries of a directory as its last tree had them, in one compressed value.
//!
//! The next tree copies the unchanged entries from there. Their records would take many times as many reads.

use std::io::{self, BufRead, BufReader, Write};

/// The fastest usual level of zstd.
const LEVEL: i32 = 1;

/// No field contains a zero, so that ends each one.
pub(super) struct ListedEntry {
    pub(super) name: Vec<u8>,
    /// The number and the size of the files that it stands for.
    pub(super) totals: (u64, u64),
    /// Its node in the tree.
    pub(super) json: Vec<u8>,
}

pub(super) struct ListingWriter(zstd::Encoder<'static, Vec<u8>>);

impl ListingWriter {
    pub(super) fn new() -> io::Result<Self> {
        zstd::Encoder::new(Vec::new(), LEVEL).map(Self)
    }

    pub(super) fn add(&mut self, ListedEntry { name, totals: (files, bytes), json }: &ListedEntry) -> io::Result<()> {
        self.0.write_all(&[name, format!("\0{files}\0{bytes}\0").as_bytes(), json, b"\0"].concat())
    }

    pub(super) fn finish(self) -> io::Result<Vec<u8>> {
        self.0.finish()
    }
}

/// Returns the entries of a listing, in the order in which they were added. No bytes are an empty listing.
pub(super) fn entries(listing: &[u8]) -> io::Result<impl Iterator<Item = io::Result<ListedEntry>>> {
    let plain = (!listing.is_empty()).then(|| zstd::Decoder::with_buffer(listing)).transpose()?;
    let mut fields = plain.into_iter().flat_map(|plain| BufReader::new(plain).split(0));
    Ok(std::iter::from_fn(move || Some(fields.next()?.and_then(|name| entry(name, &mut fields)))))
}

fn entry(name: Vec<u8>, fields: &mut impl Iterator<Item = io::Result<Vec<u8>>>) -> io::Result<ListedEntry> {
    let mut field = || fields.next().ok_or(io::ErrorKind::UnexpectedEof)?;
    let totals = (serde_json::from_slice(&field()?)?, serde_json::from_slice(&field()?)?);
    Ok(ListedEntry { name, totals, json: field()? })
}
