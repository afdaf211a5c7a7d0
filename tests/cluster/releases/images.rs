//! Stand-ins for the public images of the example, with the real programs from the distribution.

use std::process::{Command, Stdio};

use crate::support::Machine;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Each entry has the name of a root filesystem, and the name of its image.
const IMAGES: [(&str, &str); 3] =
    [("postgres", "postgres:17-alpine"), ("nginx", "nginx:1.28-alpine"), ("python", "python:3.13-alpine")];

/// Creates the root filesystems that are missing.
pub(crate) fn prepare() {
    let mut command = Command::new(format!("{ROOT}/tests/endurance/prepare"));
    command.arg(format!("{ROOT}/target/releases")).args(IMAGES.map(|(name, _)| name));
    assert!(command.stdin(Stdio::null()).status().unwrap().success());
}

/// Gives all machines the same images, as a registry would.
pub(crate) fn load(machines: &[Machine]) {
    let first = &machines[0];
    let archive = first.scratch("image.tar").display().to_string();
    for (name, image) in IMAGES {
        first.skep(&["image", "import", &format!("{ROOT}/target/releases/{name}.tar"), &format!("{name}-files")]).ok();
        first.skep(&["build", "--target", name, "-t", image, &format!("{ROOT}/tests/cluster/releases")]).ok();
        first.skep(&["image", "save", "-o", &archive, image]).ok();
        for machine in &machines[1..] {
            machine.skep(&["image", "load", "-i", &archive]).ok();
        }
    }
}
