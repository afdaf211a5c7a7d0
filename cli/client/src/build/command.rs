//! The commands `build` and `builder`.

use std::fs;

use anyhow::Context;
use clap::Subcommand;
use serde_json::json;

use super::BuildFlags;
use super::job::build_with;
use super::progress::BuildProgress;
use crate::deferred::Deferred;
use crate::docker::DockerClient;
use crate::error::CommandError;
use crate::exit::Exit;
use crate::output::print;
use crate::prune::{BuilderPruneFlags, prune_build_cache};

/// Manage builds
#[derive(Debug, Subcommand)]
pub(crate) enum BuilderCommand {
    /// Build an image from a Dockerfile
    Build(Deferred<BuildFlags>),
    /// Remove build cache
    Prune(BuilderPruneFlags),
}

/// Runs a subcommand of `builder`.
///
/// # Errors
/// Returns the error of the subcommand.
pub(crate) async fn manage(client: &DockerClient, command: BuilderCommand) -> anyhow::Result<()> {
    match command {
        BuilderCommand::Build(flags) => run(client, &flags).await,
        BuilderCommand::Prune(flags) => prune_build_cache(client, &flags).await,
    }
}

/// Builds an image.
///
/// # Errors
/// If a flag is invalid, if the build fails, or if the user interrupts it.
pub(crate) async fn run(client: &DockerClient, flags: &BuildFlags) -> anyhow::Result<()> {
    let job = flags.job()?;
    let results = flags.iidfile.iter().chain(&flags.metadata_file).filter(|_| !job.only_checks);
    for path in results.filter(|path| path.symlink_metadata().is_ok_and(|it| it.is_file())) {
        // After a failed build, a script must not find the id of an earlier one.
        fs::remove_file(path).with_context(|| format!("remove {}", path.display()))?;
    }
    let mut progress = BuildProgress::new(&job.title, job.quiet);
    let id = tokio::select! {
        // The build first reads a Dockerfile from standard input, and cannot handle a signal then.
        biased;
        id = build_with(client, &job, &mut progress) => id?,
        Ok(()) = tokio::signal::ctrl_c() => {
            let message = "the build was interrupted; its finished steps stay in the cache".to_owned();
            return Err(CommandError { exit: Exit::INTERRUPTED, message }.into());
        }
    };
    if job.only_checks {
        print("The Dockerfile has no errors.\n")?;
    } else if !job.stores_no_image {
        if let Some(path) = &flags.iidfile {
            fs::write(path, &id).with_context(|| format!("write {}", path.display()))?;
        }
        if let Some(path) = &flags.metadata_file {
            // As in Docker, the id stands for the digest of an image that is in no registry.
            let metadata = json!({
                "containerimage.config.digest": id,
                "containerimage.digest": progress.pushed.as_ref().unwrap_or(&id),
                "image.name": job.tags.join(","),
            });
            fs::write(path, format!("{metadata:#}\n")).with_context(|| format!("write {}", path.display()))?;
        }
        if flags.quiet && !job.writes_to_stdout() {
            print(&format!("{id}\n"))?;
        }
    }
    Ok(())
}
