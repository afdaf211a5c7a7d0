//! Groups the services of a swarm into stacks, and collects the files and findings of all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use skep_api::validate::service_problem;
use skep_compose::{LoadOptions, ProjectFiles};
use skep_proto::model::stack::NAMESPACE_LABEL;

use super::stack::StackWriter;
use super::text::SafeNames;
use super::{shared, switch};
use crate::migrate::model::{DockerService, DockerSwarm, Labels, items, text};
use crate::migrate::report::MigrationReport;

/// The files of a swarm, and the findings about it.
#[derive(Debug, Default)]
pub(in crate::migrate) struct Export {
    /// The content for each relative path. Each name in a path comes from [`SafeNames`].
    pub(in crate::migrate) files: BTreeMap<String, Vec<u8>>,
    pub(in crate::migrate) report: MigrationReport,
}

/// The stacks of a swarm, by their names in Skep.
#[derive(Debug)]
pub(super) struct DockerStacks<'a> {
    pub(super) swarm: &'a DockerSwarm,
    services: BTreeMap<String, Vec<&'a DockerService>>,
    /// The stacks that use each network and config, by its id.
    users: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> DockerStacks<'a> {
    fn of(swarm: &'a DockerSwarm) -> Self {
        let mut groups: BTreeMap<(bool, &str), Vec<&DockerService>> = BTreeMap::new();
        for service in &swarm.services {
            let is_alone = service.stack().is_empty();
            groups
                .entry((is_alone, if is_alone { service.name() } else { service.stack() }))
                .or_default()
                .push(service);
        }
        let mut names = SafeNames::default();
        names.take(shared::SCRIPT);
        names.take(shared::FOLDER);
        let services: BTreeMap<_, _> = groups.into_iter().map(|((_, name), group)| (names.take(name), group)).collect();
        let mut users: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (stack, service) in services.iter().flat_map(|(stack, group)| group.iter().map(move |it| (stack, it))) {
            let networks = service.network_ids().into_iter().filter_map(|id| Some(swarm.network(&id)?.id.clone()));
            let configs = items(service.original_spec(), "/TaskTemplate/ContainerSpec/Configs").iter();
            for id in networks.chain(configs.map(|config| text(config, "/ConfigID").to_owned())) {
                users.entry(id).or_default().insert(stack.clone());
            }
        }
        Self { swarm, services, users }
    }

    /// Returns the stacks that use a network or a config.
    pub(super) fn users(&self, id: &str) -> Vec<&str> {
        self.users.get(id).into_iter().flatten().map(String::as_str).collect()
    }

    /// Returns whether only the stack that has created a network or a config uses it.
    pub(super) fn is_private(&self, id: &str, labels: &Labels) -> bool {
        labels.get(NAMESPACE_LABEL).is_some_and(|owner| self.users(id) == [owner])
    }
}

impl Export {
    /// Converts a swarm. The scripts reach Docker at `address`.
    pub(in crate::migrate) fn of(swarm: &DockerSwarm, address: &str) -> Self {
        let (stacks, mut export) = (DockerStacks::of(swarm), Self::default());
        for (name, services) in &stacks.services {
            let names: Vec<&str> = services.iter().map(|service| service.name()).collect();
            export.report.moves(&format!("stack {name}"), format!("services {}", names.join(", ")));
            StackWriter::new(&stacks, name, &mut export).write(services);
            for (file, script) in switch::scripts(swarm, name, services, address) {
                export.files.insert(format!("{name}/{file}"), script.into_bytes());
            }
            export.check(name);
        }
        shared::write(&stacks, &mut export);
        export
    }

    /// Reads a Compose file as a deploy would, and reports its problems.
    fn check(&mut self, stack: &str) {
        let read = || {
            let project = skep_compose::load(&load_options(stack), self)?;
            let mut converted = project.stack(self)?;
            let problems = project.locate_problems(self, &mut converted, service_problem);
            Ok([problems, converted.remarks.missing, converted.remarks.notices].concat())
        };
        let remarks: Result<_, skep_compose::ComposeError> = read();
        match remarks {
            Ok(remarks) => remarks.into_iter().for_each(|it| self.report.chore(&it.place.to_string(), it.message)),
            Err(error) => self.report.chore(&error.place.to_string(), error.message),
        }
    }
}

pub(super) fn load_options(stack: &str) -> LoadOptions {
    LoadOptions {
        name: Some(stack.to_owned()),
        files: vec![format!("{stack}/compose.yaml")],
        working_directory: "/export".to_owned(),
        ..LoadOptions::default()
    }
}

impl ProjectFiles for Export {
    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let found = path.strip_prefix("/export/").and_then(|path| self.files.get(path));
        found.cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn time_zone_rule(&self, name: &str) -> Result<String, String> {
        Err(format!("use the time zone {name}: Docker has no schedules"))
    }
}
