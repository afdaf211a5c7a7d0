//! Does the I/O for the operations on the files of containers.
//!
//! [`view`] opens the root filesystem of a container, and [`resolve`] finds paths in it. [`walk`]
//! visits directory trees, and [`file`] reads single files through their descriptors. [`tree`] and
//! [`tar_writer`] write archives, [`extract`] unpacks them, and [`upper`] reads the writable layer.
//! [`copy`] copies directories, [`move_content`] moves their content, and [`size`] measures them.
//! [`transfer`] copies a tree through a stream.

mod attributes;
pub(crate) mod copy;
pub(crate) mod extract;
pub(crate) mod file;
pub(crate) mod move_content;
pub(crate) mod resolve;
pub(crate) mod size;
pub(crate) mod tar_writer;
pub(crate) mod transfer;
pub(crate) mod tree;
pub(crate) mod upper;
pub(crate) mod view;
pub(crate) mod walk;
