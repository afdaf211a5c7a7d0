//! Reads the Compose files of a project, and all files that `extends` and `include` refer to.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;

use skep_common::text::{DecodedText, decode};

use super::env_file::EnvFileReader;
use super::expand::Expander;
use super::include::VariableScopes;
use super::interpolate::{Interpolator, Variables};
use super::merge::{merge, remove_resets};
use super::name::NAME_VARIABLE;
use super::path::{absolute, parent, shown};
use super::{print, values};
use crate::field::Field;
use crate::remark::{ComposeError, Place, Remarks, Result};
use crate::yaml::{self, ENTRY_BYTES, Map, MemoryBudget, Value, YamlNode};

/// The path that stands for the standard input.
pub const STANDARD_INPUT: &str = "-";

/// Maximum length of a chain of `extends` or `include`. A longer chain is refused.
pub(super) const CHAIN_MAX: usize = 32;

/// Each file read counts as at least this many bytes in the memory budget. This limits a project to
/// a few thousand file reads, even if small files include each other many times.
const FILE_BYTES_MIN: usize = 16 << 10;

/// Access to the files of the machine on which the user runs the command.
pub trait ProjectFiles {
    /// Returns the content of a file. The path is absolute, or it is [`STANDARD_INPUT`].
    ///
    /// # Errors
    /// If the file cannot be read.
    fn read(&self, path: &str) -> io::Result<Vec<u8>>;

    /// Returns the rule of a time zone such as `Europe/Berlin`, in POSIX format.
    ///
    /// # Errors
    /// If the time zone is unknown. The caller puts "failed to" before the error text.
    fn time_zone_rule(&self, name: &str) -> std::result::Result<String, String>;

    /// Returns the time after which reading fails. A server limits the work for a client with it.
    fn deadline(&self) -> Option<std::time::Instant> {
        None
    }
}

/// The options for loading a project.
#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// The name of the stack. The default is the variable `COMPOSE_PROJECT_NAME`, or else the key
    /// `name`, or else the name of the folder that contains the first file.
    pub name: Option<String>,
    /// The Compose files. Later files override earlier ones. If the list is empty, the variable
    /// `COMPOSE_FILE` names the files, or else `compose.yaml` in the working directory is read.
    pub files: Vec<String>,
    /// The env files. If the list is empty, the variable `COMPOSE_ENV_FILES` names them, or else
    /// `.env` in the folder of the first Compose file is read.
    pub env_files: Vec<String>,
    /// The active profiles. If the list is empty, the variable `COMPOSE_PROFILES` selects them.
    pub profiles: Vec<String>,
    /// The absolute path of the working directory.
    pub working_directory: String,
    /// The environment of the command. It overrides the env files.
    pub environment: BTreeMap<String, String>,
    /// Whether interpolation is skipped. The project can then be printed, but not converted.
    pub keeps_variables: bool,
    /// The route of a folder that has a Dockerfile and no Compose file.
    pub http: Option<String>,
}

/// The merged content of Compose files.
#[derive(Clone, Debug)]
pub struct Project {
    pub(crate) name: String,
    pub(crate) document: YamlNode,
    /// The services whose profiles are not active.
    pub(crate) inactive: Map,
    pub(crate) variables: VariableScopes,
    /// The folder of the first file.
    pub(crate) folder: String,
    keeps_variables: bool,
    /// The text of the Compose file that stands for a folder with only a Dockerfile.
    pub generated: Option<String>,
    /// The remarks about variables and env files.
    pub remarks: Remarks,
}

impl Project {
    /// Returns the project as one Compose file that Docker can read, too.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        let mut document = self.document.clone();
        print::shorten(&mut document);
        yaml::write(&document, !self.keeps_variables)
    }

    /// Returns a text that differs between two projects if the builds of their services do.
    #[must_use]
    pub fn builds_text(&self) -> String {
        let services = self.document.get("services").and_then(YamlNode::map).into_iter().flatten();
        services
            .filter_map(|(name, service)| Some(format!("{name}\n{}", yaml::write(service.get("build")?, false))))
            .collect()
    }
}

/// Reads and merges the files of a project.
///
/// # Errors
/// If a Compose file cannot be read, or if it is invalid.
pub fn load(options: &LoadOptions, machine: &dyn ProjectFiles) -> std::result::Result<Project, ComposeError> {
    let mut loader = Loader::new(options, machine);
    loader.project().map_err(|error| loader.remarks.explain(error))
}

/// Reads only the env files of the options. Returns the names that they set, and the remarks.
///
/// # Errors
/// If a file is invalid.
pub fn check_env_files(
    options: &LoadOptions,
    machine: &dyn ProjectFiles,
) -> std::result::Result<(Vec<String>, Remarks), ComposeError> {
    let (mut loader, here) = (Loader::new(options, machine), &options.working_directory);
    let paths = Vec::from_iter(options.env_files.iter().map(|path| absolute(here, path)));
    let mut found = loader.variables(&paths, here, &options.environment)?;
    found.retain(|name, _| !options.environment.contains_key(name));
    Ok((found.into_keys().collect(), loader.remarks))
}

pub(super) struct Loader<'a> {
    pub(super) options: &'a LoadOptions,
    machine: &'a dyn ProjectFiles,
    pub(super) remarks: Remarks,
    pub(super) budget: MemoryBudget,
    /// The stack of files whose `include` sections are being processed.
    pub(super) including: Vec<String>,
    pub(super) scopes: VariableScopes,
    /// The files that were read before their turn, for example to find the name. A pipe can be read
    /// only once.
    pub(super) read_ahead: BTreeMap<String, io::Result<String>>,
    pub(super) generated: Option<String>,
    /// The jobs that a file has given their triggers.
    scheduled_jobs: BTreeSet<String>,
}

/// The services of a file, before their `extends` is resolved.
struct ServiceSource {
    path: String,
    folder: String,
    services: Map,
}

impl<'a> Loader<'a> {
    fn new(options: &'a LoadOptions, machine: &'a dyn ProjectFiles) -> Self {
        Self {
            options,
            machine,
            remarks: Remarks::default(),
            budget: MemoryBudget::until(machine.deadline()),
            including: Vec::new(),
            scopes: VariableScopes::default(),
            read_ahead: BTreeMap::new(),
            generated: None,
            scheduled_jobs: BTreeSet::new(),
        }
    }

    fn project(&mut self) -> Result<Project> {
        let LoadOptions { files, env_files, working_directory: here, environment, .. } = self.options;
        let located = |path: &String| if path == STANDARD_INPUT { path.clone() } else { absolute(here, path) };
        let listed = environment.get("COMPOSE_ENV_FILES").filter(|_| env_files.is_empty());
        let listed = listed.into_iter().flat_map(|list| list.split(',')).filter(|path| !path.is_empty());
        let env_files: Vec<String> =
            env_files.iter().map(located).chain(listed.map(|path| absolute(here, path))).collect();
        // The env files of the working directory can name the Compose files.
        let local = files.is_empty().then(|| self.main_variables(&env_files, here, environment)).transpose()?;
        let paths = match &local {
            Some(variables) => self.default_files(variables)?,
            None => files.iter().map(located).collect(),
        };
        let first = paths.first().map_or(STANDARD_INPUT, String::as_str);
        self.mention_unused_route(first);
        let folder = if first == STANDARD_INPUT { here.clone() } else { parent(first) };
        let mut variables = match local {
            Some(local) if folder == *here || !env_files.is_empty() => local,
            local => self.main_variables(&env_files, &folder, local.as_ref().unwrap_or(environment))?,
        };
        let name = self.project_name(&paths, &folder, &variables)?;
        variables.insert(NAME_VARIABLE.to_owned(), name.clone());
        let mut document = self.merged(&paths, &folder, &variables, None)?;
        let inactive = self.select_profiles(&mut document, &variables)?;
        values::convert_to_texts(&mut document, &mut self.remarks);
        let mut scopes = std::mem::take(&mut self.scopes);
        scopes.main = variables;
        self.read_service_files(&mut document, &scopes)?;
        self.remarks.tidy();
        let (remarks, keeps_variables) = (self.remarks.clone(), self.options.keeps_variables);
        Ok(Project {
            name,
            document,
            inactive,
            variables: scopes,
            folder,
            keeps_variables,
            generated: self.generated.take(),
            remarks,
        })
    }

    /// Same as [`Loader::variables`], but `COMPOSE_DISABLE_ENV_FILE` can forbid `.env`. As in Compose,
    /// it does not apply to included projects.
    fn main_variables(&mut self, env_files: &[String], folder: &str, outer: &Variables) -> Result<Variables> {
        let is_disabled = match self.options.environment.get("COMPOSE_DISABLE_ENV_FILE").map_or("", String::as_str) {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => true,
            "" | "0" | "f" | "F" | "false" | "False" | "FALSE" => false,
            other => {
                let message = format!("COMPOSE_DISABLE_ENV_FILE must be true or false, not {other:?}");
                return Err(self.place(&absolute(folder, ".env")).error(message));
            }
        };
        if is_disabled && env_files.is_empty() { Ok(outer.clone()) } else { self.variables(env_files, folder, outer) }
    }

    /// Returns the variables from `env_files`. If this list is empty, reads `.env` in `folder`. The
    /// variables in `outer` override the variables from the files.
    pub(super) fn variables(&mut self, env_files: &[String], folder: &str, outer: &Variables) -> Result<Variables> {
        let (mut found, default) = (Variables::new(), [absolute(folder, ".env")]);
        for path in if env_files.is_empty() { &default } else { env_files } {
            let place = self.place(path);
            match self.lossy_text(path)? {
                Ok(text) => EnvFileReader {
                    outer: &[outer],
                    is_raw: false,
                    remarks: &mut self.remarks,
                    budget: &mut self.budget,
                }
                .read(&text, &place, &mut found)?,
                Err(error) if !env_files.is_empty() => {
                    return Err(place.error(format!("the file cannot be read: {error}")));
                }
                // `.env` is optional. It can also be a folder, because Python's virtual
                // environments often have this name.
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) => {}
                Err(error) => return Err(place.error(error.to_string())),
            }
            let names = if env_files.is_empty() { found.keys().cloned().collect() } else { Default::default() };
            self.remarks.env_files.insert(path.clone(), names);
        }
        let bytes = outer.iter().map(|(name, value)| ENTRY_BYTES + name.len() + value.len()).sum();
        self.budget.spend(bytes, &self.place(&default[0]))?;
        found.extend(outer.clone());
        Ok(found)
    }

    /// Reads several files and returns their merged tree. `named_at` is the line that refers to
    /// these files.
    pub(super) fn merged(
        &mut self,
        paths: &[String],
        folder: &str,
        variables: &Variables,
        named_at: Option<&Place>,
    ) -> Result<YamlNode> {
        let first = self.place(paths.first().map_or(STANDARD_INPUT, String::as_str));
        let mut all = YamlNode::new(&first, Value::Map(Map::new()));
        for path in paths {
            for mut document in self.documents(path, folder, variables, named_at)? {
                self.including.push(path.clone());
                self.include(&mut document, folder, variables)?;
                self.including.pop();
                self.extend_services(&mut document, (path, folder), variables)?;
                merge(&mut all, document, "");
            }
        }
        remove_resets(&mut all);
        Ok(all)
    }

    /// Returns the interpolated and expanded documents of a file.
    fn documents(
        &mut self,
        path: &str,
        folder: &str,
        variables: &Variables,
        named_at: Option<&Place>,
    ) -> Result<Vec<YamlNode>> {
        let file = self.place(path);
        let text = self.text(path)?.map_err(|error| match named_at {
            Some(place) => place.error(format!("the file {file} cannot be read: {error}")),
            None => file.error(error.to_string()),
        })?;
        let mut documents = yaml::parse(&text, &file, &mut self.budget)?;
        let keeps_variables = self.options.keeps_variables;
        for document in &mut documents {
            let place = document.place.clone();
            let map =
                document.map_mut().ok_or_else(|| place.error("a Compose file must be a mapping with \"services\""))?;
            // Drop the other `x-` keys before interpolation. They contain YAML anchors or data for
            // other programs, where `$` can have another meaning.
            map.retain(|key, _| !crate::field::is_foreign_extension(key));
            if !keeps_variables {
                Interpolator {
                    variables: &[variables],
                    remarks: &mut self.remarks,
                    budget: &mut self.budget,
                    private_name: None,
                }
                .tree(document)?;
            }
            super::jobs::to_services(document, &mut self.scheduled_jobs)?;
            self.budget.spend(Expander::added_bytes(document), &place)?;
            Expander { folder, home: variables.get("HOME").map(String::as_str), keeps_variables }.document(document)?;
        }
        Ok(documents)
    }

    /// Reads a text file in UTF-8 or UTF-16. An error in the outer `Result` is fatal. The inner
    /// `Result` holds an I/O error, which the caller may ignore.
    pub(super) fn text(&mut self, path: &str) -> Result<io::Result<String>> {
        match self.read_ahead.remove(path) {
            Some(text) => Ok(text),
            None => self.decoded(path, DecodedText::exact),
        }
    }

    /// Same as [`Loader::text`], but replaces bytes that are not UTF-8, as Compose does in env files.
    pub(super) fn lossy_text(&mut self, path: &str) -> Result<io::Result<String>> {
        self.decoded(path, |text| DecodedText { is_damaged: false, ..text }.exact())
    }

    fn decoded(&mut self, path: &str, accept: fn(DecodedText) -> io::Result<String>) -> Result<io::Result<String>> {
        let (place, bytes) = (self.place(path), self.machine.read(path));
        self.budget.spend(bytes.as_ref().map_or(0, Vec::len).max(FILE_BYTES_MIN), &place)?;
        match bytes {
            Ok(bytes) => accept(decode(&bytes)).map(Ok).map_err(|error| place.error(error.to_string())),
            Err(error) => Ok(Err(error)),
        }
    }

    pub(super) fn place(&self, path: &str) -> Place {
        let file = if path == STANDARD_INPUT { "standard input" } else { shown(&self.options.working_directory, path) };
        Place { file: file.into(), line: 0 }
    }

    fn extend_services(
        &mut self,
        document: &mut YamlNode,
        (path, folder): (&str, &str),
        variables: &Variables,
    ) -> Result<()> {
        let Some(services) = document.get_mut("services").and_then(YamlNode::map_mut) else { return Ok(()) };
        if services.values().all(|service| service.get("extends").is_none()) {
            return Ok(());
        }
        let own =
            Rc::new(ServiceSource { path: path.to_owned(), folder: folder.to_owned(), services: services.clone() });
        for (name, service) in services {
            let mut chain = vec![(path.to_owned(), name.clone())];
            self.extend(service, &own, variables, &mut chain)?;
        }
        Ok(())
    }

    /// Resolves `extends`: merges a service with its base service. `chain` contains the file and
    /// name of each service that is currently being resolved.
    fn extend(
        &mut self,
        service: &mut YamlNode,
        source: &Rc<ServiceSource>,
        variables: &Variables,
        chain: &mut Vec<(String, String)>,
    ) -> Result<()> {
        let Some(extends) = service.remove("extends") else { return Ok(()) };
        let extends = Field::new("extends", &extends);
        let (file, name) = extended_service(extends)?;
        let source = if file.is_empty() {
            Rc::clone(source)
        } else {
            Rc::new(self.service_source(absolute(&source.folder, &file), variables, extends.place)?)
        };
        let link = (source.path.clone(), name.clone());
        if chain.len() > CHAIN_MAX || chain.contains(&link) {
            let names: Vec<&str> = chain.iter().chain([&link]).map(|(_, name)| name.as_str()).collect();
            return Err(
                extends.error(format!("has a cycle or is too deep: {}; remove one of them", names.join(" -> ")))
            );
        }
        chain.push(link);
        let base = source.services.get(&name).ok_or_else(|| {
            extends.error(format!("names the service {name:?}, which is not in {}", self.place(&source.path)))
        })?;
        let mut base = self.budget.copy(base, extends.place)?;
        self.extend(&mut base, &source, variables, chain)?;
        let place = service.place.clone();
        merge(&mut base, service.clone(), "");
        *service = YamlNode { place, ..base };
        Ok(())
    }

    fn service_source(&mut self, path: String, variables: &Variables, named_at: &Place) -> Result<ServiceSource> {
        let (folder, mut services) = (parent(&path), Map::new());
        for mut document in self.documents(&path, &folder, variables, Some(named_at))? {
            services.append(document.get_mut("services").and_then(YamlNode::map_mut).unwrap_or(&mut Map::new()));
        }
        Ok(ServiceSource { path, folder, services })
    }
}

/// Returns the file and the service to which `extends` refers. The file name is empty for a service
/// in the same file.
fn extended_service(extends: Field<'_>) -> Result<(String, String)> {
    if extends.is_text() {
        return Ok((String::new(), extends.text()?));
    }
    let fields = extends.fields()?;
    let (file, name) = (fields.get("file").text()?, fields.get("service"));
    fields.finish()?;
    Ok((file, name.required_text()?))
}
