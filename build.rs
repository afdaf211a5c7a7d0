//! Finds the commit that `skep version` prints. Only this package depends on it, so a new commit
//! rebuilds no other crate.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=SKEP_COMMIT");
    let commit = std::env::var("SKEP_COMMIT").ok().or_else(commit_of_checkout);
    println!("cargo::rustc-env=SKEP_BUILT_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}

fn commit_of_checkout() -> Option<String> {
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD", &branch] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // With a missing file, cargo would run this script for each build.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

/// Runs git in this checkout. Without `--git-dir`, sources from an archive would get the commit of a
/// repository around them.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--git-dir=.git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
