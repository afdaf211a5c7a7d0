//! Decides what a build must do.
//!
//! **Input**: a Dockerfile, the options of the build, and the configurations of the base images.
//! **Output**: the needed stages, each with its steps that change files, and with the configuration
//! and the history that BuildKit would write.
//!
//! The planner does no I/O. If it lacks configurations, it returns their names, and the caller asks
//! again. This can take several rounds, because an `ONBUILD` trigger can name another image.
//!
//! To learn more, read `model.rs` for the types, `graph.rs` for the choice of stages, and
//! `stage.rs` for the meaning of each instruction.

mod checks;
mod copy;
mod globals;
mod graph;
mod image;
mod mode;
mod model;
mod run;
mod settings;
mod stage;
#[cfg(test)]
mod tests;

pub use graph::plan;
pub use image::{BuiltLayer, ImageDraft};
pub use mode::ModeChange;
pub use model::{
    BaseConfigs, BuildPlan, BuildStage, BuildStep, CacheSharing, CopySource, CopyStep, External, FileSource,
    MountAccess, PlanOptions, Planned, RunMount, RunNetwork, RunStep, StepAction,
};
