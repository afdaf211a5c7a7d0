//! Exit codes of all commands. Scripts rely on these numbers, so they are all defined in this file.

use std::process::ExitCode;

/// Result of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command succeeded. If it waited for a service, the service has converged.
    Done,
    /// The command failed. Standard error has one sentence with the reason.
    Failed,
    /// The command line was wrong.
    Usage,
    /// The managers accepted the command, but then rolled the update back.
    RolledBack,
    /// The wait timed out. The work continues in the background.
    TimedOut,
    /// The exit code of a program in a container, or one of the codes 125 to 127 defined below.
    Program(u8),
}

impl Exit {
    /// The `problems` command has found a problem.
    pub const PROBLEMS: Self = Self::Program(5);
    /// The `run` command could not create or start the container. Docker uses the same code.
    pub const NOT_STARTED: Self = Self::Program(125);
    /// The program of a container exists but cannot be executed.
    pub const NOT_EXECUTABLE: Self = Self::Program(126);
    /// The program of a container does not exist.
    pub const NO_SUCH_PROGRAM: Self = Self::Program(127);
    /// The user pressed Ctrl-C. Shells use the same code.
    pub const INTERRUPTED: Self = Self::Program(130);

    /// Returns the exit code.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Failed => 1,
            Self::Usage => 2,
            Self::RolledBack => 3,
            Self::TimedOut => 4,
            Self::Program(code) => code,
        }
    }
}

impl From<Exit> for u32 {
    fn from(exit: Exit) -> Self {
        exit.number().into()
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.number())
    }
}
