//! Receives the stream of a volume, as in a move or an import.
//!
//! Properties: nothing outside the volume changes, and a verified copy can move again.

use std::fs;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;

use skep_runtime::files::{FilesError, TransferMeter, receive_tree, send_tree};

use super::sandbox::Sandbox;

pub(super) fn check(input: &[u8]) -> bool {
    let sandbox = Sandbox::new();
    let root = sandbox.path("data/volume");
    let is_accepted = receive(input, &root).is_ok();
    sandbox.assert_outside_is_unchanged();
    if is_accepted {
        receive(&stream_of(&root), &sandbox.path("copy/volume")).unwrap();
    }
    is_accepted
}

fn receive(mut stream: &[u8], root: &Path) -> Result<(), FilesError> {
    let meter = TransferMeter::default();
    receive_tree(root, &mut stream, &meter)?.verify(&meter)
}

fn stream_of(root: &Path) -> Vec<u8> {
    let mut stream = Vec::new();
    send_tree(root, &mut stream, &TransferMeter::default()).unwrap();
    stream
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    fs::File::create(root.join("a")).unwrap().write_all_at(b"after a hole", 1 << 20).unwrap();
    rustix::fs::setxattr(root.join("a"), "trusted.a", b"b", rustix::fs::XattrFlags::empty()).unwrap();
    let small = stream_of(root);
    fs::create_dir(root.join("b")).unwrap();
    fs::hard_link(root.join("a"), root.join("b/secret")).unwrap();
    symlink("../../outside", root.join("c")).unwrap();
    symlink("../../outside/secret", root.join("d")).unwrap();
    fs::hard_link(root.join("d"), root.join("e")).unwrap();
    vec![small, stream_of(root)]
}
