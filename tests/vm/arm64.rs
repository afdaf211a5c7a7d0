//! Builds the binary for arm64, and runs services in emulated arm64 machines.

use std::path::Path;

use crate::files::{VmFiles, in_repository, output_of, stripped};
use crate::machine::{self, Guest};
use crate::{PRODUCT, assert_all_passed};

/// Runs the tests of the product up to the device rules, and then the commands `more`.
fn run_product(kernel: &str, more: &str) {
    let Some(files) = VmFiles::find_arm64(kernel) else { return };
    let skep = stripped("aarch64-linux-gnu-strip", output_of(in_repository("deploy/build").args(["arm64", "dev"])));
    let busybox = files.dir.join("busybox-32/bin/busybox");
    let programs: &[(&str, &Path)] = &[("skep", &skep), ("busybox-32", &busybox)];
    let script = format!(
        "last_test=container_cannot_open_devices_of_the_machine\n{PRODUCT}{}{more}",
        include_str!("guest/arm64")
    );
    assert_all_passed(&machine::run(&files, &Guest { name: kernel, programs, script: &script, disk: None }));
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn services_and_32_bit_programs_run_on_arm64() {
    run_product("kernel-4k", "run_test program_with_32_bits_runs_under_the_filter");
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn services_run_on_arm64_with_large_pages() {
    run_product("kernel-16k", "run_test pages_have_16_kib");
}
