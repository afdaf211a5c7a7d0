//! Tells the linker to group frequently used functions together in release builds.
//!
//! Grouping saves memory, because the kernel maps code in chunks of at least 64 KiB. If the
//! frequently used functions were scattered, an idle daemon would map most of the binary. Each
//! command and shim would also cause more page faults at startup. `benches/link-order/run`
//! generates the linker script.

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
