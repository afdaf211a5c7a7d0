//! Names, builds and publishes the images of `stack deploy --build`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use skep_compose::{SERVICE_CONTEXT, ServiceBuild, Stack};
use skep_image_reference::{ImageReference, names_registry};
use skep_proto::model::confine::{CONFINE_LABEL, ConfineMark};
use skep_proto::model::image::is_of_stack;
use skep_proto::model::stack::{IMAGE_LABEL, NAMESPACE_LABEL};
use skep_proto::pb;

use super::notices::Notices;
use super::running::{RunningServices, container, containers_mut, image};
use super::travel::{shown_name, used_private_files};
use crate::build::{BuildJob, PrivateFiles, SecretSource, build};
use crate::connect::Daemon;
use crate::error;
use crate::service::registry::{built_content, publish_image, stored_images};

/// Maximum number of builds at the same time. Further ones wait.
const BUILDS_MAX: usize = 4;

/// The images of a stack, in groups. A build needs only images of earlier groups.
pub(super) struct StackBuilds<'a> {
    stack: &'a Stack,
    groups: Vec<Vec<(String, &'a ServiceBuild)>>,
    /// The mark of a stack that is confined after the deploy.
    mark: Option<ConfineMark>,
    private_files: PrivateFiles,
}

/// Returns the mark that the files ask for, or else that of the running stack. The token of a follower has
/// the latter, unless an admin releases the stack.
fn mark_of(stack: &Stack, running: &RunningServices) -> Option<ConfineMark> {
    let wanted = stack.spec.services.iter().flat_map(|service| &service.spec);
    let live = running
        .all
        .iter()
        .filter(|spec| !running.is_for_follower && super::list::belongs_to(&spec.labels, &stack.spec.name));
    let mut containers = wanted.chain(live).filter_map(|spec| spec.task.as_ref()?.container.as_ref());
    ConfineMark::of(&containers.find(|container| container.labels.contains_key(CONFINE_LABEL))?.labels)
}

/// Returns the same text for all forms of an image name.
fn familiar(name: &str) -> String {
    ImageReference::parse(name).map_or_else(|_| name.to_owned(), |name| name.familiar())
}

fn written_image<'a>(stack: &'a Stack, service: &str) -> &'a str {
    image(stack.spec.services.iter().find(|it| it.name() == service).and_then(|it| it.spec.as_ref()))
}

fn image_of(stack: &Stack, service: &str) -> String {
    familiar(written_image(stack, service))
}

/// Returns whether a name means the build of a service. `docker.io/library/web` does not mean that of `web`.
fn is_image_of(stack: &Stack, service: &str, name: &str) -> bool {
    let written = written_image(stack, service);
    familiar(written) == familiar(name) && (names_registry(written) || !names_registry(name))
}

/// Names the images of services without `image`. Skep builds `STACK_SERVICE`, because a token owns
/// this name. A stack that Skep has never built keeps `STACK-SERVICE` of `docker compose build`.
pub(super) async fn name_images(daemon: &Daemon, stack: &mut Stack, running: &RunningServices) -> anyhow::Result<()> {
    for (service, own) in &stack.unnamed_images {
        let is_built = match running.service(service) {
            _ if !stack.builds.is_empty() => true,
            None => !built_content(daemon, &stack.spec.name, own).await?.is_empty(),
            spec => familiar(image(spec)) == familiar(own),
        };
        if is_built {
            let old = image_of(stack, service);
            stack.spec.services.iter_mut().flat_map(|it| &mut it.spec).for_each(|spec| rename(spec, &old, own));
        }
    }
    Ok(())
}

/// Returns a name below that of a stack, such as `shop/acme/web:1` for `acme/web:1`.
fn own_name(stack: &str, name: &str) -> String {
    match ImageReference::parse(name) {
        Ok(parsed) if !is_of_stack(&parsed.repository(), stack) => {
            let repository = parsed.repository().replace(':', "-");
            format!("{}/{repository}:{}", stack.to_ascii_lowercase(), parsed.tag())
        }
        _ => name.to_owned(),
    }
}

/// Gives each build a name of its stack. A follower may use no other one, and each preview needs its own.
pub(super) fn own_names(stack: &mut Stack) {
    let old = Vec::from_iter(stack.builds.iter().map(|build| image_of(stack, &build.service)));
    for old in old {
        let new = own_name(&stack.spec.name, &old);
        let specs = stack.spec.services.iter_mut().flat_map(|it| &mut it.spec);
        specs.filter(|_| new != old).for_each(|spec| rename(spec, &old, &new));
    }
    for tag in stack.builds.iter_mut().flat_map(|build| &mut build.section.tags) {
        *tag = own_name(&stack.spec.name, tag);
    }
}

fn rename(spec: &mut pb::ServiceSpec, old: &str, new: &str) {
    let replace = |name: &mut String| {
        if familiar(name) == old {
            new.clone_into(name);
        }
    };
    let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else { return };
    container.unpinned_images_mut().into_iter().chain(spec.labels.get_mut(IMAGE_LABEL)).for_each(replace);
    replace(&mut container.image);
}

impl<'a> StackBuilds<'a> {
    /// Orders the builds. Services with the same image share one build.
    pub(super) fn of(stack: &'a Stack, running: &RunningServices) -> anyhow::Result<Self> {
        let mut open = BTreeMap::new();
        for build in &stack.builds {
            let (name, ServiceBuild { service, place, section }) = (image_of(stack, &build.service), build);
            let first = *open.entry(name.clone()).or_insert(build);
            ensure!(
                first.section == *section,
                "build {service} ({place}): {} builds another image with the name {name}; rename one",
                first.service
            );
        }
        let mut groups = Vec::new();
        while let Some(ServiceBuild { service, place, .. }) = open.values().next().copied() {
            let is_ready = |build: &ServiceBuild| {
                let mut needed = build.section.contexts.values().filter_map(|it| it.strip_prefix(SERVICE_CONTEXT));
                needed.all(|service| !open.contains_key(&image_of(stack, service)))
            };
            let ready: Vec<_> = open.clone().into_iter().filter(|(_, build)| is_ready(build)).collect();
            if ready.is_empty() {
                bail!("build {service} ({place}): the services in \"additional_contexts\" form a cycle; remove one");
            }
            open.retain(|name, _| ready.iter().all(|(done, _)| done != name));
            groups.push(ready);
        }
        let builds = Self {
            stack,
            groups,
            mark: mark_of(stack, running),
            private_files: PrivateFiles::new(used_private_files(stack, running), running.is_for_follower),
        };
        for (name, build) in builds.groups.iter().flatten() {
            if let Err(failure) = builds.job(name, build, &BTreeMap::new(), true).check_sources() {
                bail!("build {} ({}): {}", build.service, build.place, error::message(&failure));
            }
        }
        Ok(builds)
    }

    /// Returns the lines for `stack plan`.
    pub(super) fn plan_lines(&self) -> String {
        let line = |(name, build): &(String, &ServiceBuild)| {
            format!("> build image {name} ({}); if it changes, its services are updated too\n", build.place)
        };
        self.groups.iter().flatten().map(line).collect()
    }

    /// Returns whether a build makes the image with this name.
    pub(super) fn makes(&self, image: &str) -> bool {
        self.stack.builds.iter().any(|build| is_image_of(self.stack, &build.service, image))
    }

    /// Returns whether this is the default name of a service without `image`.
    fn is_default_name(&self, image: &str) -> bool {
        self.stack.unnamed_images.keys().any(|service| image_of(self.stack, service) == familiar(image))
    }

    /// Returns whether a service has this value in `image`, and also a `build` section.
    fn is_buildable(&self, image: &str) -> bool {
        self.stack.named_builds.iter().any(|service| is_image_of(self.stack, service, image))
    }

    /// Adapts the lookup of a name for which the stack has a `build` section. No registry has a default name.
    pub(super) fn lookup(&self, mut request: pb::ResolveImageRequest, asks_workers: bool) -> pb::ResolveImageRequest {
        request.stack.clone_from(&self.stack.spec.name);
        request.prefers_build = self.is_buildable(&request.reference);
        request.local_only = self.is_default_name(&request.reference) || self.makes(&request.reference);
        if request.local_only && asks_workers {
            request.set_scope(pb::ImageScope::Nodes);
        }
        request
    }

    /// Returns the id of each image of an earlier `--build` that a service keeps, by the service's name.
    /// Without `--build`, only an image of a registry replaces it.
    pub(super) async fn kept(
        &self,
        daemon: &Daemon,
        running: &RunningServices,
        notices: &mut Notices,
    ) -> anyhow::Result<BTreeMap<String, String>> {
        let mut kept = BTreeMap::new();
        for service in self.stack.spec.services.iter().map(pb::StackService::name) {
            let (name, old) = (image_of(self.stack, service), running.service(service).and_then(container));
            let (Some(old), Ok(parsed)) = (old, ImageReference::parse(&name)) else { continue };
            let written = written_image(self.stack, service);
            let is_unbuilt = !self.makes(written) && (self.is_default_name(written) || self.is_buildable(written));
            if !is_unbuilt || familiar(&old.image) != name || old.image_digest.is_empty() {
                continue;
            }
            let stored = stored_images(daemon, &parsed).await?;
            let origin = stored.iter().find_map(|it| it.tags.get(parsed.tag())).map(pb::ImageTag::origin);
            let mut published = stored.iter().filter(|it| it.is_published).flat_map(|it| &it.parts);
            if origin.is_none_or(|it| it == pb::ImageOrigin::Push)
                || !published.any(|it| it.image_id == old.image_digest)
            {
                continue;
            }
            if built_content(daemon, &self.stack.spec.name, &name).await? != old.image_digest {
                notices.print(
                    &format!("{service} keeps its image, although {name} is now another one; --build updates it"),
                    "NOTICE",
                )?;
            } else if name.contains('/') {
                let cure = match names_registry(&name) {
                    true => format!("run `skep registry rm {name}`"),
                    false => format!("remove \"build\" and write docker.io/{name}"),
                };
                notices
                    .print(&format!("{service} keeps the last build of {name}; to use a registry, {cure}"), "NOTICE")?;
            }
            kept.insert(service.to_owned(), old.image_digest.clone());
        }
        Ok(kept)
    }

    /// Builds all images, then stores them in the cluster and pins them in `spec`.
    pub(super) async fn run(&self, daemon: &Daemon, spec: &mut pb::StackSpec, is_quiet: bool) -> anyhow::Result<()> {
        let mut ids = BTreeMap::new();
        for group in &self.groups {
            let builds = stream::iter(self.jobs(group, &ids, is_quiet)).map(|(names, job)| run_job(daemon, names, job));
            ids.extend(builds.buffer_unordered(BUILDS_MAX).try_concat().await?);
        }
        for (name, id) in &ids {
            publish_image(daemon, &spec.name, name, id).await?;
        }
        self.pin(spec, &ids);
        Ok(())
    }

    /// Returns the ids of the builds by their names, if a service runs each one.
    pub(super) fn running_ids(&self, running: &RunningServices) -> Option<BTreeMap<String, String>> {
        let id = |(name, build): &(String, &ServiceBuild)| {
            let live = container(running.service(&build.service)?)?;
            (familiar(&live.image) == *name && !live.image_digest.is_empty())
                .then(|| (name.clone(), live.image_digest.clone()))
        };
        self.groups.iter().flatten().map(id).collect()
    }

    /// Pins the images of the builds in `spec`.
    pub(super) fn pin(&self, spec: &mut pb::StackSpec, ids: &BTreeMap<String, String>) {
        let built = |name: &str| ids.get(&familiar(name)).filter(|_| !name.contains('@') && self.makes(name));
        for (_, container) in containers_mut(spec) {
            if let Some(id) = built(&container.image) {
                container.image_digest.clone_from(id);
            }
            for name in container.unpinned_images_mut() {
                if let Some(id) = built(name) {
                    *name = format!("{name}@{id}");
                }
            }
        }
    }

    /// Names the files that the builds have not got.
    pub(super) fn name_withheld(&self, notices: &mut Notices) -> anyhow::Result<()> {
        self.private_files.withheld().iter().try_for_each(|file| {
            let name = shown_name(self.stack, file);
            let text =
                format!("{name} may hold secrets, so the builds do not get it; a COPY that names the file includes it");
            notices.print(&text, "NOTICE")
        })
    }

    /// Returns the jobs of a group, each with the names of its image. Equal `build` sections share one job.
    fn jobs(
        &self,
        group: &[(String, &ServiceBuild)],
        ids: &BTreeMap<String, String>,
        quiet: bool,
    ) -> Vec<(Vec<String>, BuildJob)> {
        let plain = |build: &ServiceBuild| {
            let mut section = build.section.clone();
            section.tags.clear();
            section.dockerfile.take_if(|path| path.trim_start_matches("./") == "Dockerfile");
            section
        };
        let mut jobs: Vec<(_, Vec<String>, BuildJob)> = Vec::new();
        for (name, build) in group {
            let section = plain(build);
            let job = self.job(name, build, ids, quiet);
            if let Some((_, names, first)) = jobs.iter_mut().find(|(other, ..)| *other == section) {
                names.push(name.clone());
                first.tags.extend(job.tags);
            } else {
                jobs.push((section, vec![name.clone()], job));
            }
        }
        jobs.into_iter().map(|(_, names, job)| (names, job)).collect()
    }

    fn job(&self, name: &str, build: &ServiceBuild, ids: &BTreeMap<String, String>, quiet: bool) -> BuildJob {
        let mut section = build.section.clone();
        for source in section.contexts.values_mut() {
            if let Some(image) = source.strip_prefix(SERVICE_CONTEXT).map(|service| image_of(self.stack, service)) {
                *source = format!("docker-image://{}", ids.get(&image).unwrap_or(&image));
            }
        }
        let folder = Path::new(if section.context.starts_with('/') { section.context.as_str() } else { "" });
        let stages = Some(section.no_cache_filter.join(",")).filter(|stages| !stages.is_empty() && !section.no_cache);
        BuildJob {
            dockerfile: section.dockerfile.map(|path| folder.join(path)),
            context: section.context,
            dockerfile_inline: section.dockerfile_inline,
            tags: [name.to_owned()].into_iter().chain(section.tags).collect(),
            args: section.args,
            labels: section.labels,
            target: section.target,
            platform: section.platform,
            network: section.network,
            no_cache: section.no_cache,
            pull: section.pull,
            contexts: section.contexts,
            secrets: section.secrets.into_iter().map(|(id, data)| (id, SecretSource::Content(data))).collect(),
            private_files: self.private_files.clone(),
            ssh: section.ssh,
            extra_hosts: section.extra_hosts,
            shm_size: section.shm_bytes,
            ulimits: section.ulimits,
            entitlements: section.entitlements,
            more_options: vec![
                ("no-cache", stages),
                (NAMESPACE_LABEL, Some(self.stack.spec.name.clone())),
                (CONFINE_LABEL, self.mark.as_ref().map(ConfineMark::reach_text)),
            ],
            title: build.service.clone(),
            quiet,
            ..BuildJob::default()
        }
    }
}

/// Returns each name with the id of the image. An error names the service.
async fn run_job(daemon: &Daemon, names: Vec<String>, job: BuildJob) -> anyhow::Result<Vec<(String, String)>> {
    match build(daemon.docker(), &job).await {
        Ok(id) => Ok(names.into_iter().map(|name| (name, id.clone())).collect()),
        Err(failure) => bail!("build {}: {}", job.title, error::message(&failure)),
    }
}
