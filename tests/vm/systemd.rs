//! Installs Skep on Debian with a real systemd: through SSH, and from the packages of `deploy/package`.
//! For the packages, the machine boots twice from the same disk.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::assert_all_passed;
use crate::files::{self, VmFiles, in_repository, output_of, stripped};
use crate::machine::{self, Guest};

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn packages_work_under_systemd() {
    let Some(files) = VmFiles::find() else { return };
    let Some(disk) = files.disk("systemd") else { return };
    let release = stripped("strip", output_of(in_repository("tests/upgrade/build-release").arg("900ca7db")));
    let (skep, dir) = (files::skep(), tempfile::tempdir().expect("make a directory"));
    let mut package = in_repository("deploy/package");
    // The emulator would need minutes for the default compression.
    package.env("DPKG_DEB_COMPRESSOR_TYPE", "zstd").env("DPKG_DEB_COMPRESSOR_LEVEL", "1");
    let built = output_of(package.arg("--binary").arg(&skep).arg("--output").arg(dir.path()));
    let [deb, rpm, archive, _] = built.lines().map(Path::new).collect::<Vec<_>>()[..] else { panic!("{built}") };
    let checked = output_of(Command::new("sha256sum").args(["-c", "SHA256SUMS"]).current_dir(&dir));
    assert_eq!(checked.lines().count(), 3, "{checked}");
    let listing = output_of(Command::new("tar").arg("-tf").arg(archive));
    for file in [
        "/bin/skep",
        "/lib/systemd/system/skep.service",
        "/skep-service-create.1.gz",
        "/skep.fish",
        "/_skep",
        "/NOTICES",
    ] {
        assert!(listing.lines().any(|line| line.ends_with(file)), "{file} is not in {listing}");
    }

    let (guest, tests) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vm/guest"), dir.path().join("tests"));
    let read = |name| fs::read_to_string(guest.join(name)).expect("read a script");
    fs::write(&tests, read("lib") + &read("systemd")).expect("write the script");
    let first: &[(&str, &Path)] = &[("in.deb", deb), ("in.rpm", rpm), ("in.release", &release), ("in.tests", &tests)];
    for (name, programs) in [("systemd-first", first), ("systemd-second", &[])] {
        let guest = Guest { name, programs, script: &read("boot-systemd"), disk: Some(&disk) };
        assert_all_passed(&machine::run(&files, &guest));
    }
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn machine_is_added_through_ssh_and_upgraded() {
    let Some(files) = VmFiles::find() else { return };
    let Some(disk) = files.disk("systemd") else { return };
    let skep = files::skep();
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vm/guest");
    let read = |name| fs::read_to_string(scripts.join(name)).expect("read a script");
    let tests = tempfile::NamedTempFile::new().expect("make a file");
    fs::write(&tests, read("lib") + &read("ssh")).expect("write the script");
    let programs: &[(&str, &Path)] = &[("in.skep", &skep), ("in.tests", tests.path())];
    let guest = Guest { name: "ssh", programs, script: &read("boot-systemd"), disk: Some(&disk) };
    assert_all_passed(&machine::run(&files, &guest));
}
