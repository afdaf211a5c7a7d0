//! Applies profiles, env files and label files after the Compose files are merged.

use std::collections::BTreeSet;

use super::env_file::EnvFileReader;
use super::include::VariableScopes;
use super::interpolate::Variables;
use super::project::Loader;
use crate::field::Field;
use crate::remark::Result;
use crate::yaml::{Map, Value, YamlNode};

impl Loader<'_> {
    /// Removes the services whose profiles are not active, and returns them.
    pub(super) fn select_profiles(&mut self, document: &mut YamlNode, variables: &Variables) -> Result<Map> {
        let mut active: BTreeSet<&str> = self.options.profiles.iter().map(String::as_str).collect();
        if active.is_empty() {
            active
                .extend(variables.get("COMPOSE_PROFILES").into_iter().flat_map(|list| list.split(',')).map(str::trim));
        }
        // A service with the empty profile runs unless the user chooses one.
        if active.is_empty() {
            active.insert("");
        }
        let place = document.place.clone();
        let Some(services) = document.get_mut("services").and_then(YamlNode::map_mut) else { return Ok(Map::new()) };
        let (mut inactive, mut unknown) = (Vec::new(), active.clone());
        for (name, service) in services.iter_mut() {
            let Some(node) = service.remove("profiles") else { continue };
            let profiles = Field::new("profiles", &node).texts()?;
            unknown.retain(|wanted| !profiles.iter().any(|profile| profile == wanted));
            let is_active = active.contains("*") || profiles.iter().any(|profile| active.contains(profile.as_str()));
            if let Some(first) = profiles.iter().min_by_key(|it| it.is_empty()).filter(|_| !is_active) {
                let first = skep_common::terminal::quote(first);
                self.remarks.notice(&node.place, format!("the service {name} is left out; --profile {first} adds it"));
                inactive.push(name.clone());
            }
        }
        for profile in unknown.into_iter().filter(|profile| !["", "*"].contains(profile)) {
            self.remarks.notice(&place, format!("the profile {profile} has no effect: no service has this profile"));
        }
        Ok(inactive.iter().filter_map(|name| services.remove_entry(name)).collect())
    }

    /// Copies the content of env files and label files into the services. If a service lists a
    /// variable without a value, the value is taken from the project's variables. If the project
    /// has no value either, the variable is removed from the service.
    pub(super) fn read_service_files(&mut self, document: &mut YamlNode, scopes: &VariableScopes) -> Result<()> {
        if self.options.keeps_variables {
            return Ok(());
        }
        for (name, service) in document.get_mut("services").and_then(YamlNode::map_mut).into_iter().flatten() {
            let variables = scopes.of("services", name);
            let own = service.get("environment").and_then(YamlNode::map).into_iter().flatten();
            let own: Variables = own.filter_map(|(name, node)| Some((name.clone(), node.text()?.to_owned()))).collect();
            self.merge_files(service, ("env_file", "environment"), &[variables, &own])?;
            self.merge_files(service, ("label_file", "labels"), &[variables])?;
            self.inherit_variables(service.get_mut("environment"), variables)?;
            self.inherit_variables(service.get_mut("build").and_then(|it| it.get_mut("args")), variables)?;
            for key in ["pre_start", "post_start", "pre_stop"] {
                for hook in service.get_mut(key).map(YamlNode::children_mut).unwrap_or_default() {
                    self.inherit_variables(hook.get_mut("environment"), variables)?;
                }
            }
        }
        Ok(())
    }

    /// Reads the files under `files_key`, and adds their values to the map under `key`. The values
    /// that are already in this map have priority.
    fn merge_files(
        &mut self,
        service: &mut YamlNode,
        (files_key, key): (&str, &str),
        outer: &[&Variables],
    ) -> Result<()> {
        let Some(mut files) = service.remove(files_key) else { return Ok(()) };
        let (mut found, missing_before) = (Variables::new(), self.remarks.missing.len());
        let mut seen = BTreeSet::new();
        // As in Compose, a repeated file keeps its first place.
        let is_new = |file: &YamlNode| file.text_of("path").is_empty() || seen.insert(file.text_of("path").to_owned());
        if let Value::List(items) = &mut files.value {
            items.retain(is_new);
        }
        for file in Field::new(files_key, &files).items()? {
            let path = self.read_variables(file, outer, &mut found)?;
            if files_key == "env_file" {
                self.remarks.env_files.insert(path, BTreeSet::new());
            }
        }
        let mut all: Map =
            found.into_iter().map(|(name, text)| (name, YamlNode::from_text(&files.place, text))).collect();
        if let Some(mut own) = service.remove(key) {
            Field::new(key, &own).entries()?;
            all.append(own.map_mut().unwrap_or(&mut Map::new()));
        }
        service.insert(key, YamlNode::new(&files.place, Value::Map(all)));
        // If a file is missing, put the `env_file` or `label_file` key back. The printed project
        // then shows that the file was not merged.
        if self.remarks.missing.len() > missing_before {
            service.insert(files_key, files);
        }
        Ok(())
    }

    /// Returns the path of the file.
    fn read_variables(&mut self, file: Field<'_>, outer: &[&Variables], found: &mut Variables) -> Result<String> {
        let (path, is_required, is_raw) = if file.is_text() {
            (file.text()?, true, false)
        } else {
            let fields = file.fields()?;
            let (path, is_required) = (fields.get("path"), fields.get("required").optional_flag()?);
            let is_raw = fields.get("format").choice(&[("raw", true)])?;
            fields.finish()?;
            (path.required_text()?, is_required.unwrap_or(true), is_raw.unwrap_or(false))
        };
        let place = self.place(&path);
        match self.lossy_text(&path)? {
            Ok(text) => EnvFileReader { outer, is_raw, remarks: &mut self.remarks, budget: &mut self.budget }
                .read(&text, &place, found)?,
            Err(error) if !is_required && error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => self.remarks.miss(file.place, format!("the file {place} cannot be read: {error}")),
        }
        Ok(path)
    }

    /// Completes an `environment`, or the `args` of a build. If a variable has no value, its value is
    /// copied from `variables`. If `variables` has no value either, the variable is removed.
    fn inherit_variables(&mut self, values: Option<&mut YamlNode>, variables: &Variables) -> Result<()> {
        let Some(environment) = values.and_then(YamlNode::map_mut) else { return Ok(()) };
        for (name, node) in environment.iter_mut() {
            if let (Value::Null, Some(value)) = (&node.value, variables.get(name)) {
                self.budget.spend(value.len(), &node.place)?;
                self.remarks.used_variables.insert(name.clone());
                *node = YamlNode::from_text(&node.place, value);
            }
        }
        environment.retain(|_, node| !matches!(node.value, Value::Null));
        Ok(())
    }
}
