//! Connects one target to libFuzzer. `tests/fuzz/run` builds and starts this program.
#![no_main]

mod targets;

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fs};

use targets::FuzzTarget;

static TARGET: LazyLock<&FuzzTarget> = LazyLock::new(|| {
    let name = env::var("SKEP_FUZZ_TARGET").expect("SKEP_FUZZ_TARGET must be set");
    targets::ALL.iter().find(|target| target.name == name).expect("SKEP_FUZZ_TARGET must name a target")
});

/// Adds the seeds to the corpus, before libFuzzer reads the corpus.
fn write_seeds() {
    let Some(corpus) = env::var_os("SKEP_FUZZ_CORPUS").map(PathBuf::from) else { return };
    for (number, seed) in (TARGET.seeds)().iter().enumerate() {
        fs::write(corpus.join(format!("seed-{number}")), seed).expect("the corpus must be writable");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| {
    (TARGET.check)(input);
});
