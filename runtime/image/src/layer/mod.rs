//! Reads archives, and unpacks and packs layers.
//!
//! [`compression`] decompresses archives. [`stream`] counts, hashes and limits a stream.
//! [`tar_reader`] reads the tar format, and [`sparse`] the maps of its sparse files.
//! [`writer`] writes the files of a layer into one directory. [`unpack`] uses these modules to
//! unpack a layer into a directory. [`pack`] writes the files of a container as a new layer, and
//! [`skeleton`] rebuilds the tar archive of an unpacked layer.

pub mod compression;
pub(crate) mod gzip;
pub(crate) mod pack;
pub(crate) mod skeleton;
pub(crate) mod sparse;
pub mod stream;
pub mod tar_reader;
pub(crate) mod unpack;
pub(crate) mod writer;
