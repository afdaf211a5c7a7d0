//! Tells the linker of a release build to put the commonly used functions side by side.
//!
//! The kernel maps code in pieces of 64 KiB and more. If the used functions are spread over the
//! whole binary, an idle daemon maps most of it, and each command and shim needs more page faults
//! to start. `benches/link-order/run` writes the linker script.

use std::env;

const SCRIPT: &str = "src/link-order.ld";

fn main() {
    println!("cargo::rerun-if-changed={SCRIPT}");
    let setting = |name| env::var(name).unwrap_or_default();

    // Rust uses lld for this target. Some other linkers, such as mold, cannot read the script.
    let flags = setting("CARGO_ENCODED_RUSTFLAGS");
    let has_default_linker = setting("TARGET") == "x86_64-unknown-linux-gnu"
        && setting("RUSTC_LINKER").is_empty()
        && !flags.contains("fuse-ld")
        && !flags.contains("linker");
    if has_default_linker && setting("PROFILE") == "release" {
        println!("cargo::rustc-link-arg-bins=-T{}/{SCRIPT}", setting("CARGO_MANIFEST_DIR"));
    }
}
