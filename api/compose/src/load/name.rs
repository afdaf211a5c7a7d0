//! Finds the name of a project. The files can use this name as a variable, so it must be known
//! before they are interpolated.

use super::interpolate::{Interpolator, Variables};
use super::project::Loader;
use crate::remark::{Remarks, Result};
use crate::yaml::{self, MemoryBudget};

/// The variable that holds the name of the project.
pub(super) const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

impl Loader<'_> {
    /// Returns the first of these names: the name from the options, [`NAME_VARIABLE`], the key `name`
    /// of the last file that has one, and the name of the folder.
    pub(super) fn project_name(&mut self, paths: &[String], folder: &str, variables: &Variables) -> Result<String> {
        if let Some(name) = self.options.name.as_ref().or(variables.get(NAME_VARIABLE).filter(|it| !it.is_empty())) {
            return Ok(name.clone());
        }
        // Drop the remarks, because the files are interpolated again afterwards.
        let (mut remarks, mut budget, mut name) = (Remarks::default(), MemoryBudget::default(), String::new());
        for path in paths {
            let (place, text) = (self.place(path), self.text(path)?);
            let documents = text.as_ref().map_or(Ok(Vec::new()), |text| yaml::parse(text, &place, &mut budget))?;
            if let Some(node) = documents
                .iter()
                .rev()
                .find(|document| !document.text_of("name").is_empty())
                .and_then(|it| it.get("name"))
            {
                let mut interpolator = Interpolator {
                    variables: &[variables],
                    remarks: &mut remarks,
                    budget: &mut budget,
                    private_name: None,
                };
                name = interpolator.text(node.text().unwrap_or_default(), &node.place).unwrap_or_default();
            }
            self.read_ahead.insert(path.clone(), text);
        }
        let names = [&name, folder.rsplit('/').next().unwrap_or_default()].map(normalized);
        Ok(names.into_iter().find(|name| !name.is_empty()).unwrap_or_else(|| "default".to_owned()))
    }
}

/// Converts a name to lower case and drops invalid characters, as Compose does.
fn normalized(name: &str) -> String {
    let name =
        name.to_ascii_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric() && !"-_".contains(letter), "");
    name.trim_matches(['-', '_']).to_owned()
}
