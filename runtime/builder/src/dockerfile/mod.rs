//! Reads Dockerfiles.
//!
//! **Input**: the bytes of a file. **Output**: its stages and instructions, or an error with the
//! line. The parser checks everything that does not depend on variables, also in unused stages. The
//! planner expands the variables, because their values come from base images.
//!
//! **Why not a crate?** The existing parsers lack heredocs or expansion.
//!
//! To learn more, read `lines.rs` for directives, continued lines and heredocs, `instruction.rs`
//! for arguments and flags, and `skep_wire::build::expand` for variables.
//! `checks.rs` collects warnings.

mod checks;
mod error;
mod file;
mod instruction;
mod lines;
mod style;
mod words;

pub use checks::CheckWarning;
pub use checks::Checks;
pub use error::{DockerfileError, LineRange};
pub use file::Dockerfile;
pub(crate) use file::{StageText, parse_trigger};
pub(crate) use instruction::{CommandForm, Statement, StatementKind};
pub(crate) use lines::Heredoc;
pub use lines::check_frontend;
pub(crate) use skep_wire::build::expand::{Checked, Expander, TextBudget, Variables};
pub(crate) use skep_wire::build::{decode, quoted};
pub(crate) use words::{StatementFlags, mount_fields, parse_bool};
