//! The arguments that control a build, and the warnings about options that have no effect.

use std::collections::BTreeSet;

use crate::dockerfile::{Dockerfile, Statement, parse_bool, quoted};
use crate::error::{BuildError, Result};
use crate::{BuildRequest, NoCache};

/// The argument that replaces the directive `check`.
pub(super) const CHECK_ARGUMENT: &str = "BUILDKIT_DOCKERFILE_CHECK";
const GIT_DIR_ARGUMENT: &str = "BUILDKIT_CONTEXT_KEEP_GIT_DIR";

/// The arguments of BuildKit that work.
const OBEYED: [&str; 5] =
    [CHECK_ARGUMENT, GIT_DIR_ARGUMENT, "BUILDKIT_CACHE_MOUNT_NS", "BUILDKIT_SANDBOX_HOSTNAME", "BUILDKIT_SYNTAX"];

/// Returns whether a main context from git keeps its `.git`.
pub(super) fn keeps_git_dir(request: &BuildRequest) -> Result<bool> {
    let value = request.arguments.get(GIT_DIR_ARGUMENT).filter(|value| !value.is_empty());
    value.map_or(Ok(false), |value| parse_bool(GIT_DIR_ARGUMENT, value).map_err(BuildError::invalid))
}

/// Returns a warning for each option that has no effect on this Dockerfile.
pub(super) fn unused_options(request: &BuildRequest, file: &Dockerfile) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut used = file.global_arguments();
    used.extend(file.stages.iter().flat_map(|stage| &stage.statements).flat_map(Statement::arguments).chain(OBEYED));
    for (name, value) in &request.arguments {
        if name.starts_with("BUILDKIT_") && !used.contains(name.as_str()) && parse_bool(name, value) != Ok(false) {
            warnings.push(format!("the build argument {} has no effect in Skep's builder", quoted(name)));
        }
    }
    if let NoCache::Stages(names) = &request.no_cache {
        let stages: BTreeSet<_> = (0..file.stages.len()).map(|index| file.stage_name(index)).collect();
        for name in names.iter().filter(|name| !stages.contains(&name.to_lowercase())) {
            warnings
                .push(format!("--no-cache-filter {} has no effect: the Dockerfile has no such stage", quoted(name)));
        }
    }
    warnings
}
