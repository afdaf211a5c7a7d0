//! The fuzz targets. Each target gives arbitrary bytes to code that reads untrusted input, and
//! panics if a property is broken.

mod archive;
mod build_files;
mod compose;
mod dns;
mod dockerfile;
mod edge;
mod manifest;
mod mount_options;
mod raw_http;
mod reference;
mod repository;
mod sandbox;
mod shim;
mod volume;

/// A fuzz target: one kind of input, and the properties to check for it.
pub(crate) struct FuzzTarget {
    pub(crate) name: &'static str,
    /// Checks the properties for one input. Returns whether the code under test accepted the input.
    pub(crate) check: fn(&[u8]) -> bool,
    /// Returns valid inputs for the initial corpus.
    pub(crate) seeds: fn() -> Vec<Vec<u8>>,
    /// Whether the target changes the owners of files, or mounts filesystems.
    #[cfg_attr(not(test), expect(dead_code, reason = "tests/fuzz/run always runs as root"))]
    pub(crate) needs_root: bool,
}

/// All targets. `tests/fuzz/run` reads the names from these lines.
pub(crate) static ALL: [FuzzTarget; 14] = [
    FuzzTarget { name: "dns", check: dns::check, seeds: dns::seeds, needs_root: false },
    FuzzTarget { name: "archive", check: archive::check, seeds: archive::seeds, needs_root: true },
    FuzzTarget { name: "manifest", check: manifest::check, seeds: manifest::seeds, needs_root: true },
    FuzzTarget { name: "reference", check: reference::check, seeds: reference::seeds, needs_root: false },
    FuzzTarget { name: "mount-options", check: mount_options::check, seeds: mount_options::seeds, needs_root: false },
    FuzzTarget { name: "shim", check: shim::check, seeds: shim::seeds, needs_root: false },
    FuzzTarget { name: "dockerfile", check: dockerfile::check, seeds: dockerfile::seeds, needs_root: false },
    FuzzTarget { name: "compose", check: compose::check, seeds: compose::seeds, needs_root: false },
    FuzzTarget { name: "volume", check: volume::check, seeds: volume::seeds, needs_root: true },
    FuzzTarget { name: "repository", check: repository::check, seeds: repository::seeds, needs_root: true },
    FuzzTarget { name: "build-files", check: build_files::check, seeds: build_files::seeds, needs_root: true },
    FuzzTarget { name: "authority", check: raw_http::check_h2, seeds: raw_http::seeds_h2, needs_root: false },
    FuzzTarget { name: "quotes", check: raw_http::check_h1, seeds: raw_http::seeds_h1, needs_root: false },
    FuzzTarget { name: "edge", check: edge::check, seeds: edge::seeds, needs_root: false },
];

fn bytes_of(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(future)
}
