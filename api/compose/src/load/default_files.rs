//! Finds the Compose files of a project if the user names none.

use std::io;

use super::interpolate::Variables;
use super::path::absolute;
use super::project::Loader;
use crate::remark::Result;

/// The file names to try, in this order. *Source:* the Compose Specification.
const DEFAULT_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

impl Loader<'_> {
    /// Returns the absolute paths of the files in the variable `COMPOSE_FILE`. Without this variable,
    /// returns the first of the [`DEFAULT_FILES`] that exists in the working directory, or else a generated one.
    pub(super) fn default_files(&mut self, variables: &Variables) -> Result<Vec<String>> {
        let here = &self.options.working_directory;
        let value = |name| variables.get(name).map(String::as_str).filter(|value| !value.is_empty());
        let list = value("COMPOSE_FILE").unwrap_or_default().split(value("COMPOSE_PATH_SEPARATOR").unwrap_or(":"));
        let listed: Vec<String> = list.filter(|path| !path.is_empty()).map(|path| absolute(here, path)).collect();
        if !listed.is_empty() {
            return Ok(listed);
        }
        for name in DEFAULT_FILES {
            let path = absolute(here, name);
            if self.exists(&path)? {
                self.mention_override_file(name)?;
                return Ok(vec![path]);
            }
        }
        Ok(vec![self.file_for_dockerfile(&absolute(here, DEFAULT_FILES[0]))?])
    }

    /// Adds a notice about the override file that `docker compose` would read. A deploy does not read
    /// it, because such a file usually has the settings for development.
    fn mention_override_file(&mut self, name: &str) -> Result<()> {
        let stem = name.split('.').next().unwrap_or_default();
        for other in ["yaml", "yml"].map(|extension| format!("{stem}.override.{extension}")) {
            let path = absolute(&self.options.working_directory, &other);
            if self.exists(&path)? {
                let message = format!("the file is not read; -c {name} -c {other} adds it");
                self.remarks.notice(&self.place(&path), message);
            }
        }
        Ok(())
    }

    fn exists(&mut self, path: &str) -> Result<bool> {
        let text = self.text(path)?;
        let is_missing = text.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        self.read_ahead.insert(path.to_owned(), text);
        Ok(!is_missing)
    }
}
