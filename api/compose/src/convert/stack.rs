//! Converts a Compose project to a stack. Other modules convert the keys of each service.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::container::STOP_GRACE_DEFAULT;
use skep_proto::model::moment::millis;
use skep_proto::model::rollout::{WRITTEN_MONITOR_LABEL, WRITTEN_ROLLBACK_MONITOR_LABEL};
use skep_proto::model::spec::MONITOR_DEFAULT;
use skep_proto::model::stack::PULL_POLICY_LABEL;
use skep_proto::model::stack::{IMAGE_LABEL, NAMESPACE_LABEL};
use skep_proto::model::stop::WRITTEN_GRACE_LABEL;
use skep_proto::model::{ServiceName, ServiceSpec};
use skep_proto::pb;

use super::mounts::WrittenBind;
use super::objects::Declarations;
use super::paths::RelativeMount;
use super::ports::PortPlaces;
use super::{ProjectMount, ServiceBuild, dependencies, extension, ports};
use crate::field::{Field, Fields};
use crate::load::{Project, ProjectFiles};
use crate::remark::{ComposeError, Place, Remarks, Result};
use crate::text;
use crate::yaml::MemoryBudget;

/// A project, converted to the messages that the managers accept.
#[derive(Clone, Debug, Default)]
pub struct Stack {
    /// The services, and the networks, secrets and configs that are not external.
    pub spec: pb::StackSpec,
    /// The file and line at which each service or object is defined. The key is the cluster-wide
    /// name.
    pub places: BTreeMap<String, Place>,
    /// All remarks about the project.
    pub remarks: Remarks,
    /// The absolute path of the project folder.
    pub folder: String,
    /// The builds. Only [`Project::stack_with_builds`] reads them.
    pub builds: Vec<ServiceBuild>,
    /// The services that have `build` but no `image`, each with the name for a build by Skep.
    pub unnamed_images: BTreeMap<String, String>,
    /// The services that have both `build` and `image`.
    pub named_builds: BTreeSet<String>,
    /// The bind mounts whose files the caller should send to the nodes.
    pub project_mounts: Vec<ProjectMount>,
    /// The update orders that the files leave to the managers, by service name.
    pub open_orders: BTreeMap<String, pb::OpenOrder>,
    /// The bind mounts with relative paths.
    pub(super) relative_mounts: Vec<RelativeMount>,
    /// The name and the source of each relative path whose changes do not reach the tasks.
    pub(super) unsent_paths: Vec<(String, String)>,
    /// The source line of each port, by service name.
    port_places: BTreeMap<String, PortPlaces>,
}

impl Stack {
    /// Returns the source line for an error that the managers have reported.
    #[must_use]
    pub fn place_of(&self, problem: &pb::StackProblem) -> Option<&Place> {
        let ports = self.port_places.get(&problem.subject);
        let port = ports.and_then(|ports| ports.get(&(problem.protocol, problem.port)));
        port.or_else(|| self.places.get(&problem.subject))
    }
}

impl Project {
    /// Converts the project. The files of secrets and configs are read from `machine`.
    ///
    /// # Errors
    /// If a key is unknown, has an invalid value, or is not supported.
    pub fn stack(&self, machine: &dyn ProjectFiles) -> std::result::Result<Stack, ComposeError> {
        self.convert(Converter::new(self, machine))
    }

    /// Like [`Self::stack`], but also reads the `build` sections.
    ///
    /// # Errors
    /// If a key is unknown, has an invalid value, or is not supported.
    pub fn stack_with_builds(&self, machine: &dyn ProjectFiles) -> std::result::Result<Stack, ComposeError> {
        self.convert(Converter { reads_builds: true, ..Converter::new(self, machine) })
    }

    fn convert(&self, mut converter: Converter<'_>) -> Result<Stack> {
        let spec = converter.stack().map_err(|error| self.remarks.explain(error))?;
        converter.remarks.tidy();
        let (folder, (project_mounts, relative_mounts)) = (self.folder.clone(), converter.project_mounts(&spec));
        Ok(Stack { spec, remarks: converter.remarks, folder, project_mounts, relative_mounts, ..converter.result })
    }
}

/// Estimates the memory of a message in bytes. Short texts need much more memory than their encoding.
pub(super) fn memory_of(message: &impl prost::Message) -> usize {
    size_of_val(message) + 8 * message.encoded_len()
}

/// The state of a conversion.
pub(super) struct Converter<'a> {
    pub(super) project: &'a Project,
    pub(super) machine: &'a dyn ProjectFiles,
    pub(super) remarks: Remarks,
    pub(super) declared: Declarations,
    /// Counts the values that the conversion multiplies, such as port ranges and shared mounts.
    pub(super) budget: MemoryBudget,
    pub(super) service_keys: BTreeSet<&'a str>,
    /// Collects the places, the builds and the open orders of the stack.
    pub(super) result: Stack,
    pub(super) reads_builds: bool,
    /// The bind mounts by source and target, and then by service.
    pub(super) binds: BTreeMap<(String, String), BTreeMap<String, WrittenBind>>,
}

impl<'a> Converter<'a> {
    pub(super) fn new(project: &'a Project, machine: &'a dyn ProjectFiles) -> Self {
        Self {
            project,
            machine,
            remarks: project.remarks.clone(),
            declared: Declarations::default(),
            budget: MemoryBudget::until(machine.deadline()),
            service_keys: BTreeSet::new(),
            result: Stack::default(),
            reads_builds: false,
            binds: BTreeMap::new(),
        }
    }

    fn stack(&mut self) -> Result<pb::StackSpec> {
        let project: &'a Project = self.project;
        let root = Field::new("the file", &project.document).fields()?;
        let entries = root.get("services").entries()?;
        self.service_keys = entries.iter().map(|(key, _)| *key).collect();
        self.declare(&root)?;
        self.header(&root)?;
        let sleep = root.get("x-skep");
        let is_old_format =
            |(_, field): &(&str, Field<'_>)| field.fields().is_ok_and(|keys| keys.get("image").is_set());
        if entries.is_empty() && root.own.entries()?.iter().any(is_old_format) {
            return Err(root
                .own
                .place
                .error("the file has the format of version 1; move the services below \"services:\""));
        }
        root.finish()?;
        if entries.is_empty() {
            return Err(root
                .own
                .place
                .error("the stack has no service; add one below \"services:\", or use --profile"));
        }
        let fields: Vec<Fields<'a>> = entries.iter().map(|(_, field)| field.fields()).collect::<Result<_>>()?;
        let mut services: Vec<pb::StackService> =
            fields.iter().map(|service| self.service(service)).collect::<Result<_>>()?;
        self.check_inactive_services(&root)?;
        self.add_link_aliases(&fields, &mut services)?;
        dependencies::check_cycles(&fields, &services)?;
        dependencies::check_health_conditions(&fields, &services, &mut self.remarks)?;
        self.end_awaited_services(&fields, &mut services)?;
        self.add_volumes_from(&fields, &mut services)?;
        for (service, fields) in services.iter().zip(&fields) {
            if let Some(Err(error)) = service.spec.clone().map(ServiceSpec::try_from) {
                let found = project.locate(self.machine, fields.own.key, &error.to_string(), |_| None);
                let refusal = fields.own.error(format!("is not valid: failed to {error}"));
                return Err(ComposeError { place: found.unwrap_or_else(|| refusal.place.clone()), ..refusal });
            }
        }
        let mut jobs = Vec::new();
        for (service, fields) in services.iter_mut().zip(&fields) {
            jobs.extend(self.pre_start(fields.get("pre_start"), service)?);
        }
        services.extend(jobs);
        self.add_backup_labels(&root, &mut services)?;
        self.add_cache_labels(&root, &mut services)?;
        self.add_stack_labels((&root, sleep), &mut services)?;
        Ok(pb::StackSpec { name: project.name.clone(), services, objects: self.used_objects()? })
    }

    /// Refuses an unknown key in a service whose profile is not active. Other problems of such a
    /// service are ignored, because it may be meant only for `docker compose`.
    fn check_inactive_services(&self, root: &Fields<'a>) -> Result<()> {
        let project: &'a Project = self.project;
        if project.inactive.is_empty() {
            return Ok(());
        }
        // A second converter keeps the notices and the objects of these services out of the stack.
        let mut trial = Self::new(project, self.machine);
        trial.service_keys =
            self.service_keys.iter().copied().chain(project.inactive.keys().map(String::as_str)).collect();
        trial.declare(root)?;
        let mut errors = project
            .inactive
            .iter()
            .filter_map(|(key, node)| Field::new(key, node).fields().and_then(|service| trial.service(&service)).err());
        errors.find(|error| error.is_unknown_key).map_or(Ok(()), Err)
    }

    fn header(&mut self, root: &Fields<'a>) -> Result<()> {
        // Each file is read by the current Compose Specification, and a name on the command line wins.
        root.get("version");
        root.get("name").text()?;
        self.no_effect(root.get("models"), "Skep runs no AI models");
        Ok(())
    }

    pub(super) fn service(&mut self, service: &Fields<'a>) -> Result<pb::StackService> {
        let name = self.service_name(service.own.key);
        ServiceName::new(&name).map_err(|error| service.own.place.error(format!("failed to {error}")))?;
        if let Some(other) = self.result.places.insert(name.clone(), service.own.place.clone()) {
            return Err(service.own.error(format!("gets the name {name}, like the service in {other}; rename one")));
        }
        self.foreign_keys(service)?;
        self.build(service)?;
        let deploy = service.get("deploy").fields()?;
        let mut task = pb::TaskSpec {
            container: Some(self.container(service)?),
            networks: self.networks(service)?,
            ..Default::default()
        };
        self.resources(service, &deploy, &mut task)?;
        let mut labels = self.labels(deploy.get("labels"))?;
        labels.extend(task.container.iter().map(|container| (IMAGE_LABEL.to_owned(), container.image.clone())));
        labels.extend(labels_for_defaults(service)?);
        let (mut ports, port_places) = ports::ports(service.get("ports"), &mut self.remarks)?;
        let bytes = size_of::<pb::StackService>() + ports.len() * size_of::<(pb::PortConfig, Place)>();
        self.budget.spend(bytes, service.own.place)?;
        self.result.port_places.insert(name.clone(), port_places);
        if task.networks.iter().any(|attachment| attachment.network == "host") && !ports.is_empty() {
            self.no_effect(service.get("ports"), "the tasks use the network of their node");
            ports.clear();
        }
        labels.extend(ports::take_open(&mut ports));
        let mut spec = pb::ServiceSpec { name, labels, ports, ..Default::default() };
        self.deploy(service, &deploy, (&mut spec, &mut task))?;
        extension::apply(self, service.get("x-skep"), (&mut spec, &mut task))?;
        spec.routes = self.routes(service.get("x-skep").fields()?.get("http"), service.get("expose"))?;
        super::backup::apply(service, &mut spec)?;
        super::cache::apply(service, &mut spec)?;
        self.check_routes_label(service, deploy.get("labels"))?;
        spec.task = Some(task);
        let dependencies = self.dependencies(service)?;
        // Only mark the key as read. It is converted later, after all services.
        service.get("pre_start");
        deploy.finish()?;
        service.finish()?;
        Ok(pb::StackService { spec: Some(spec), dependencies })
    }

    /// Returns the cluster-wide name for an object's key in the Compose file.
    pub(super) fn scoped(&self, key: &str) -> String {
        format!("{}_{key}", self.project.name)
    }

    /// Returns the cluster-wide name of a service. The name is a single DNS label.
    pub(super) fn service_name(&self, key: &str) -> String {
        let extension = self.project.document.get("services").and_then(|services| services.get(key)?.get("x-skep"));
        let own = extension.map(|extension| extension.text_of("name")).filter(|name| !name.is_empty());
        own.map_or_else(|| self.scoped(key).replace('.', "-"), str::to_owned)
    }

    /// Returns the cluster-wide name of the service to which a field refers.
    pub(super) fn known_service(&self, key: &str, field: Field<'_>) -> Result<String> {
        if self.service_keys.contains(key) {
            return Ok(self.service_name(key));
        }
        let keys: Vec<&str> = self.service_keys.iter().copied().collect();
        let advice = text::similar(key, &keys).map_or_else(
            || "add it, or activate its profile".to_owned(),
            |meant| format!("write {meant:?}, or activate its profile"),
        );
        Err(field.place.error(format!("the stack has no service {key:?}; {advice}")))
    }

    /// Reads labels from `field`, and adds a label that contains the name of the stack.
    pub(super) fn labels(&mut self, field: Field<'_>) -> Result<BTreeMap<String, String>> {
        let mut labels = field.pairs()?;
        let name = &self.project.name;
        if labels.insert(NAMESPACE_LABEL.to_owned(), name.clone()).is_some_and(|written| written != *name) {
            let message = format!("the label {NAMESPACE_LABEL} has no effect: it is always the name of the stack");
            self.remarks.notice(field.place, message);
        }
        Ok(labels)
    }

    /// Reads file permissions. Adds a notice if they look like an octal number but are decimal.
    pub(super) fn permissions(&mut self, field: Field<'_>) -> Result<Option<u32>> {
        let (mode, text) = (field.mode()?, field.text()?);
        if let (Some(mode), Ok(meant)) = (mode, u32::from_str_radix(&text, 8))
            && mode != meant
        {
            let message = format!("the mode {text} is a decimal number and means 0{mode:o}; write 0{text} for octal");
            self.remarks.notice(field.place, message);
        }
        Ok(mode)
    }

    /// Adds a "no effect" notice for the user if `field` is set in the Compose file.
    pub(super) fn no_effect(&mut self, field: Field<'_>, reason: &str) {
        if field.is_set() {
            self.remarks.notice(field.place, format!("{:?} has no effect: {reason}", field.key));
        }
    }
}

/// Returns the labels for the keys that turn a default off, and that a spec has no field for.
fn labels_for_defaults(service: &Fields<'_>) -> Result<Vec<(String, String)>> {
    let mut labels = Vec::new();
    if service.get("pull_policy").text().is_ok_and(|text| text == "always") {
        labels.push((PULL_POLICY_LABEL.to_owned(), "always".to_owned()));
    }
    if service.get("stop_grace_period").duration_ms()? == Some(millis(STOP_GRACE_DEFAULT)) {
        labels.push((WRITTEN_GRACE_LABEL.to_owned(), "true".to_owned()));
    }
    let deploy = service.get("deploy").fields()?;
    for (key, label) in [("update_config", WRITTEN_MONITOR_LABEL), ("rollback_config", WRITTEN_ROLLBACK_MONITOR_LABEL)]
    {
        if deploy.get(key).fields()?.get("monitor").duration_ms()? == Some(millis(MONITOR_DEFAULT)) {
            labels.push((label.to_owned(), "true".to_owned()));
        }
    }
    Ok(labels)
}
