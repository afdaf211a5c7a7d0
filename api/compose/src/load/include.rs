//! Adds the projects that a Compose file names under `include`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::interpolate::Variables;
use super::merge::merge;
use super::path::{absolute, parent};
use super::project::{CHAIN_MAX, Loader};
use crate::field::Field;
use crate::remark::Result;
use crate::yaml::{self, YamlNode};

const SECTIONS: [&str; 6] = ["services", "networks", "volumes", "secrets", "configs", "models"];

/// The variables of a project. An included project also has the variables of its own env files.
#[derive(Clone, Debug, Default)]
pub(crate) struct VariableScopes {
    pub(super) main: Variables,
    /// The variables of each included service or object, by section and name.
    included: BTreeMap<(&'static str, String), Arc<Variables>>,
}

impl VariableScopes {
    /// Returns the variables of the project that defines a service or object.
    pub(crate) fn of(&self, section: &'static str, name: &str) -> &Variables {
        self.included.get(&(section, name.to_owned())).map_or(&self.main, AsRef::as_ref)
    }

    /// Gives these variables to the parts of an included project that have none yet.
    fn add(&mut self, project: &YamlNode, variables: Variables) {
        let variables = Arc::new(variables);
        for section in SECTIONS {
            for name in project.get(section).and_then(YamlNode::map).into_iter().flat_map(BTreeMap::keys) {
                self.included.entry((section, name.clone())).or_insert_with(|| Arc::clone(&variables));
            }
        }
    }
}

impl Loader<'_> {
    /// Adds the services and objects of the included projects to a document.
    pub(super) fn include(&mut self, document: &mut YamlNode, folder: &str, variables: &Variables) -> Result<()> {
        let Some(include) = document.remove("include") else { return Ok(()) };
        for item in Field::new("include", &include).items()? {
            let mut project = self.included(item, folder, variables)?;
            for section in SECTIONS {
                if let Some(added) = project.remove(section) {
                    import(document, section, added)?;
                }
            }
            project.map_mut().into_iter().for_each(|rest| rest.retain(|key, _| key != "name" && key != "version"));
            // Keep any other top-level keys, so that the conversion can reject them with their line
            // numbers.
            merge(document, project, "");
        }
        Ok(())
    }

    fn included(&mut self, item: Field<'_>, folder: &str, outer: &Variables) -> Result<YamlNode> {
        let located = |field: Field<'_>| -> Result<Vec<String>> {
            Ok(field.text_or_texts()?.iter().map(|path| absolute(folder, path)).collect())
        };
        let (paths, env_files, own_folder) = if item.is_text() {
            (located(item)?, Vec::new(), None)
        } else {
            let fields = item.fields()?;
            let [paths, env_files, folders] =
                ["path", "env_file", "project_directory"].map(|key| located(fields.get(key)));
            fields.finish()?;
            (paths?, env_files?, folders?.pop())
        };
        let first = paths.first().ok_or_else(|| item.error("needs \"path\""))?;
        if self.including.len() > CHAIN_MAX || paths.iter().any(|path| self.including.contains(path)) {
            let chain: Vec<String> =
                self.including.iter().chain([first]).map(|path| self.place(path).to_string()).collect();
            return Err(item.error(format!("has a cycle or is too deep: {}; remove one of them", chain.join(" -> "))));
        }
        let folder = own_folder.unwrap_or_else(|| parent(first));
        let variables = self.variables(&env_files, &folder, outer)?;
        let mut project = self.merged(&paths, &folder, &variables, Some(item.place))?;
        for service in project.get_mut("services").map(YamlNode::children_mut).unwrap_or_default() {
            if let Some(build) = service.get_mut("build").filter(|it| it.map().is_some() && it.get("context").is_none())
            {
                build.insert("context", YamlNode::from_text(&build.place, folder.as_str()));
            }
        }
        self.scopes.add(&project, variables);
        Ok(project)
    }
}

/// Copies one section of an included project into the document. If a name is already defined, both
/// definitions must be equal.
fn import(document: &mut YamlNode, section: &str, mut added: YamlNode) -> Result<()> {
    for (name, field) in Field::new(section, &added).entries()? {
        let own = document.get(section).and_then(|own| own.get(name));
        let is_same =
            |own: &YamlNode| added.get(name).is_some_and(|new| yaml::write(own, false) == yaml::write(new, false));
        if let Some(own) = own.filter(|own| !is_same(own)) {
            return Err(own.place.error(format!("{name:?} is also defined in {}; rename one of them", field.place)));
        }
    }
    // Skip the known names. Merging a service with itself would repeat its hooks.
    if let Some((new, own)) = added.map_mut().zip(document.get(section)) {
        new.retain(|name, _| own.get(name).is_none());
    }
    let mut wrapper = YamlNode::from_pairs(&added.place, &[]);
    wrapper.insert(section, added);
    merge(document, wrapper, "");
    Ok(())
}
