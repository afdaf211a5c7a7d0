//! The input and the output of the planner.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use skep_image::Digest;
use skep_image::oci::Platform;

use super::image::ImageDraft;
use crate::dockerfile::LineRange;

/// The options of a build that change its plan.
#[derive(Clone, Debug, Default)]
pub struct PlanOptions {
    /// The stage to build. The default is the last stage.
    pub target: Option<String>,
    /// The values of `--build-arg`.
    pub build_args: BTreeMap<String, String>,
    /// The values of `--label`.
    pub labels: BTreeMap<String, String>,
    /// The names of `--build-context`. Each replaces the stage or the image of that name.
    pub contexts: BTreeSet<String>,
    /// The platform of this machine.
    pub build_platform: Platform,
    /// The value of `--platform`.
    pub target_platform: Option<Platform>,
}

/// An image or a named context that a Dockerfile refers to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct External {
    /// A valid image reference, or a name from [`PlanOptions::contexts`].
    pub name: String,
    /// Whether `name` is a named context.
    pub is_context: bool,
    /// The platform, if `--platform` or `FROM --platform` asks for one.
    pub platform: Option<Platform>,
}

/// The whole JSON configuration of each image. A context that is no image has `null`.
pub type BaseConfigs = BTreeMap<External, serde_json::Value>;

/// The result of one call of the planner.
#[derive(Debug)]
pub enum Planned {
    /// The caller must add these configurations and call again. Each has the lines of its first use.
    Needs(BTreeMap<External, LineRange>),
    /// The plan is complete.
    Ready(BuildPlan),
}

/// The work of a build.
#[derive(Clone, Debug)]
pub struct BuildPlan {
    /// The needed stages. A stage refers only to earlier ones, and the last one is the target.
    pub stages: Vec<BuildStage>,
}

/// A filesystem that a stage starts from, or that a step reads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileSource {
    /// No files.
    Scratch,
    /// The main context of the build.
    Context,
    /// The result of the stage with this index in [`BuildPlan::stages`].
    Stage(usize),
    /// An image or a named context.
    External(External),
}

/// A stage with all variables expanded.
#[derive(Clone, Debug)]
pub struct BuildStage {
    /// The name after `AS` in lower case, or `stage-N`.
    pub name: String,
    /// The text for progress output, such as `[build 1/3] FROM debian`.
    pub title: String,
    /// The place of `FROM`.
    pub lines: LineRange,
    /// The files before the first step.
    pub base: FileSource,
    /// The platform of the programs in the stage.
    pub platform: Platform,
    /// The instructions that change files. Each makes one layer.
    pub steps: Vec<BuildStep>,
    /// The configuration and the history at the end of the stage.
    pub image: ImageDraft,
}

/// An instruction that changes files.
#[derive(Clone, Debug)]
pub struct BuildStep {
    /// The text for progress output, such as `[build 2/3] RUN make`.
    pub title: String,
    /// The place of the instruction. An `ONBUILD` trigger has the place of `FROM`.
    pub lines: LineRange,
    /// The work.
    pub action: StepAction,
    /// The variables in the instruction, with the digests of their values. They explain a cache miss.
    pub variables: BTreeMap<String, Digest>,
}

/// The work of a step. The serialized form has everything that belongs in a cache key, except for
/// the platform and the content of the sources.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum StepAction {
    /// `RUN`.
    Run(RunStep),
    /// `COPY` or `ADD`.
    Copy(CopyStep),
    /// `WORKDIR`: creates the missing folders of a path.
    MakeDir {
        /// An absolute, clean path.
        path: String,
        /// The owner of the new folders, `user[:group]`.
        owner: Option<String>,
    },
}

/// A command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RunStep {
    /// The program and its arguments, including the shell.
    pub args: Vec<String>,
    /// The values of `ENV` and `ARG`, as `NAME=value`. Each name occurs once.
    pub env: Vec<String>,
    /// The proxy arguments that `env` does not have, as `NAME=value`.
    #[serde(skip)]
    pub proxy_env: Vec<String>,
    /// The user, `user[:group]`.
    pub user: Option<String>,
    /// The absolute working directory.
    pub working_dir: String,
    /// The mounts, parents first.
    pub mounts: Vec<RunMount>,
    /// The value of `--network`.
    pub network: RunNetwork,
    /// Whether the step has `--security=insecure`, which needs an entitlement.
    pub insecure: bool,
}

/// The network of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum RunNetwork {
    /// The network of the build.
    Default,
    /// Only loopback.
    None,
    /// The network of the host, which needs an entitlement.
    Host,
}

/// The owner and the mode of a mounted file or folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct MountAccess {
    /// The user.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The permission bits.
    pub mode: u32,
}

/// A mount of a command. Each `target` and `source` is an absolute, clean path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[expect(missing_docs, reason = "the fields are the options of `RUN --mount`")]
pub enum RunMount {
    /// Files of a source. Writes are discarded.
    Bind {
        target: String,
        #[serde(skip)]
        from: FileSource,
        source: String,
        read_only: bool,
    },
    /// A folder that outlives the build. It starts as a copy of `source` in `from`.
    Cache {
        target: String,
        id: String,
        sharing: CacheSharing,
        #[serde(skip)]
        from: FileSource,
        source: String,
        read_only: bool,
        access: MountAccess,
    },
    /// A folder in memory.
    Tmpfs { target: String, size_bytes: Option<u64> },
    /// A secret of the client, as a file, a variable or both.
    Secret { id: String, target: Option<String>, env: Option<String>, required: bool, access: MountAccess },
    /// An SSH agent of the client. [`RunStep::env`] already has `SSH_AUTH_SOCK`.
    Ssh { id: String, target: String, required: bool, access: MountAccess },
    /// A heredoc that starts with `#!`, as a read-only file with the mode 0755.
    Script { target: String, content: String },
}

/// How concurrent steps use one cache mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum CacheSharing {
    /// The steps use the same folder.
    Shared,
    /// The second step gets another folder.
    Private,
    /// The second step waits.
    Locked,
}

/// A copy of files into the stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CopyStep {
    /// The filesystem of each [`CopySource::Path`].
    #[serde(skip)]
    pub from: FileSource,
    /// The sources, in the order of copying.
    pub sources: Vec<CopySource>,
    /// An absolute, clean path. It ends with `/` if the Dockerfile names a folder.
    pub destination: String,
    /// The value of `--chown`, `user[:group]`.
    pub owner: Option<String>,
    /// The value of `--chmod`.
    pub mode: Option<super::ModeChange>,
    /// The patterns of `--exclude`, relative to each source.
    pub excludes: Vec<String>,
    /// Whether the layer is independent of the files below it.
    pub link: bool,
}

/// A source of `COPY` or `ADD`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum CopySource {
    /// Files in [`CopyStep::from`].
    Path {
        /// An absolute, clean path, perhaps with wildcards.
        path: String,
        /// Whether a tar archive is unpacked.
        unpack: bool,
        /// With `--parents`: each match keeps its path, except for this many leading names.
        parents: Option<usize>,
    },
    /// A heredoc. Its default mode is 0644.
    Inline {
        /// The file name, if the destination is a folder.
        name: String,
        /// The expanded text.
        content: String,
    },
    /// A download. Its default mode is 0600.
    Url {
        /// An HTTP or HTTPS address.
        #[serde(serialize_with = "crate::remote::without_login")]
        url: String,
        /// The file name, if the destination is a folder.
        name: String,
        /// The expected digest, such as `sha256:…`.
        checksum: Option<String>,
        /// Whether a tar archive is unpacked.
        unpack: bool,
    },
    /// The files of a git repository.
    Git(crate::remote::GitSource),
}

impl BuildPlan {
    /// Returns the stage that becomes the image.
    #[must_use]
    pub fn target(&self) -> &BuildStage {
        &self.stages[self.stages.len() - 1]
    }

    /// Returns the relative paths and wildcards that steps read in `source`, or `None` if no step
    /// reads it. `.` stands for all files.
    #[must_use]
    pub fn paths_in(&self, source: &FileSource) -> Option<Vec<String>> {
        let reads = self.stages.iter().flat_map(|stage| &stage.steps).flat_map(|step| step.action.reads());
        let paths: BTreeSet<_> = reads.filter(|(from, _)| *from == source).map(|(_, path)| path).collect();
        let relative = |path: &&str| if *path == "/" { ".".to_owned() } else { path[1..].to_owned() };
        (!paths.is_empty()).then(|| paths.iter().map(relative).collect())
    }
}

impl StepAction {
    /// Returns the filesystems that the step reads, besides that of its stage.
    #[must_use]
    pub fn sources(&self) -> Vec<&FileSource> {
        self.reads().into_iter().map(|(from, _)| from).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn reads(&self) -> Vec<(&FileSource, &str)> {
        let mut reads = Vec::new();
        match self {
            Self::Run(run) => {
                for mount in &run.mounts {
                    if let RunMount::Bind { from, source, .. } | RunMount::Cache { from, source, .. } = mount {
                        reads.push((from, source.as_str()));
                    }
                }
            }
            Self::Copy(copy) => {
                for source in &copy.sources {
                    if let CopySource::Path { path, .. } = source {
                        // Clients do not follow `**`, so the whole folder before it is needed.
                        let end = path.find("**").and_then(|at| path[..at].rfind('/')).unwrap_or(path.len());
                        reads.push((&copy.from, &path[..end.max(1)]));
                    }
                }
            }
            Self::MakeDir { .. } => {}
        }
        reads
    }
}

impl RunMount {
    /// Returns the mount point. A secret that is only a variable has none.
    #[must_use]
    pub fn target(&self) -> Option<&str> {
        match self {
            Self::Bind { target, .. }
            | Self::Cache { target, .. }
            | Self::Tmpfs { target, .. }
            | Self::Ssh { target, .. }
            | Self::Script { target, .. } => Some(target),
            Self::Secret { target, .. } => target.as_deref(),
        }
    }
}
