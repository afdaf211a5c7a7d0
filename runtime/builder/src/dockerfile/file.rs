//! Decodes a Dockerfile and groups its instructions into stages.

use std::collections::BTreeSet;

use super::instruction::trigger;
use super::lines::LogicalLines;
use super::{DockerfileError, Heredoc, LineRange, Statement, StatementKind, decode, quoted};

/// A larger Dockerfile is refused.
const FILE_MIB_MAX: usize = 16;

/// A Dockerfile with more instructions is refused.
const INSTRUCTIONS_MAX: usize = 20_000;

/// A parsed Dockerfile with at least one stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dockerfile {
    pub(crate) escape: char,
    /// The `ARG` instructions before the first `FROM`.
    pub(crate) globals: Vec<Statement>,
    pub(crate) stages: Vec<StageText>,
}

/// A stage before the expansion of variables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StageText {
    pub(crate) lines: LineRange,
    pub(crate) image: String,
    pub(crate) name: Option<String>,
    pub(crate) platform: Option<String>,
    pub(crate) statements: Vec<Statement>,
}

impl Dockerfile {
    /// Parses the content of a Dockerfile.
    ///
    /// # Errors
    /// If the syntax is wrong, or if the file asks for another frontend.
    pub fn parse(bytes: &[u8]) -> Result<Self, DockerfileError> {
        if bytes.len() > FILE_MIB_MAX << 20 {
            return Err(DockerfileError::of_file(format!("the file is larger than {FILE_MIB_MAX} MiB")));
        }
        let (text, is_damaged) = (decode(bytes), str::from_utf8(bytes).is_err());
        let mut reader = LogicalLines::new(&text)?;
        let mut file = Self { escape: reader.escape, globals: Vec::new(), stages: Vec::new() };
        let mut count = 0;
        while let Some(line) = reader.read()? {
            let lines = line.lines;
            count += 1;
            if count > INSTRUCTIONS_MAX {
                return Err(lines.error(format!("the file has more than {INSTRUCTIONS_MAX} instructions")));
            }
            let statement = Statement::parse(line, file.escape).map_err(|reason| lines.error(reason))?;
            // A wrong letter in a description is harmless, but it would change a command or a file.
            if is_damaged
                && !matches!(statement.kind, StatementKind::Maintainer(_) | StatementKind::Label(_))
                && Heredoc::join(&statement.text, &statement.heredocs).contains(char::REPLACEMENT_CHARACTER)
            {
                return Err(lines.error("the text has an unknown encoding; save the file as UTF-8"));
            }
            file.add(statement)?;
        }
        if file.stages.is_empty() {
            return Err(DockerfileError::of_file("the file has no stage; start it with FROM IMAGE"));
        }
        Ok(file)
    }

    /// Returns the names of the arguments before the first `FROM`.
    pub(crate) fn global_arguments(&self) -> BTreeSet<&str> {
        self.globals.iter().flat_map(Statement::arguments).collect()
    }

    /// Returns the name after `AS`, or `stage-N`.
    pub(crate) fn stage_name(&self, index: usize) -> String {
        self.stages[index].name.clone().unwrap_or_else(|| format!("stage-{index}"))
    }

    fn add(&mut self, statement: Statement) -> Result<(), DockerfileError> {
        match (&statement.kind, self.stages.last_mut()) {
            (StatementKind::From { image, name }, _) => self.stages.push(StageText {
                lines: statement.lines,
                image: image.clone(),
                name: name.clone(),
                platform: statement.flags.get("platform").map(str::to_owned),
                statements: Vec::new(),
            }),
            (_, Some(stage)) => stage.statements.push(statement),
            (StatementKind::Arg(_), None) => self.globals.push(statement),
            (_, None) => return Err(statement.lines.error("only ARG may come before the first FROM")),
        }
        Ok(())
    }
}

/// Parses an `ONBUILD` trigger that the `FROM` in `lines` inherits.
pub(crate) fn parse_trigger(text: &str, lines: LineRange) -> Result<Statement, DockerfileError> {
    let parse = || {
        let mut reader = LogicalLines::new(text)?;
        match (reader.read()?, reader.read()?) {
            (Some(line), None) => trigger(line, reader.escape).map_err(DockerfileError::of_file),
            _ => Err(DockerfileError::of_file("it must be one instruction")),
        }
    };
    let statement = parse().map_err(|error| {
        lines.error(format!("the base has the invalid ONBUILD trigger {}: {}", quoted(text), error.reason))
    })?;
    Ok(Statement { lines, text: format!("ONBUILD {}", statement.text), ..statement })
}
