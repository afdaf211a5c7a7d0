//! Converts the `build` section of a service.

use std::collections::BTreeMap;

use super::container::{host, ulimit};
use super::stack::Converter;
use crate::field::{Field, Fields};
use crate::remark::{Place, Result};

/// The start of a context that is the image of another service.
pub const SERVICE_CONTEXT: &str = "service:";

const KEYS_WITHOUT_EFFECT: [(&str, &str); 5] = [
    ("cache_from", "the cache is on the node that builds"),
    ("cache_to", "the cache is on the node that builds"),
    ("isolation", "it is for Windows"),
    ("provenance", "Skep writes no attestations"),
    ("sbom", "Skep writes no attestations"),
];

/// The build of one service.
#[derive(Clone, Debug)]
pub struct ServiceBuild {
    /// The cluster-wide name of the service.
    pub service: String,
    /// The line of the section.
    pub place: Place,
    /// The content of the section.
    pub section: BuildSection,
}

/// The keys of a `build` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildSection {
    /// An absolute path or a URL.
    pub context: String,
    /// A path, relative to the context.
    pub dockerfile: Option<String>,
    /// The text of the Dockerfile.
    pub dockerfile_inline: Option<String>,
    /// Further contexts by name. The cluster-wide name of a service follows [`SERVICE_CONTEXT`].
    pub contexts: BTreeMap<String, String>,
    /// The values for `ARG`.
    pub args: BTreeMap<String, String>,
    /// The labels of the image.
    pub labels: BTreeMap<String, String>,
    /// Further names of the image.
    pub tags: Vec<String>,
    /// The stage to build.
    pub target: Option<String>,
    /// The platform of the image.
    pub platform: Option<String>,
    /// The network of `RUN`.
    pub network: Option<String>,
    /// Whether all steps run again.
    pub no_cache: bool,
    /// The stages whose steps run again.
    pub no_cache_filter: Vec<String>,
    /// Whether base images are always pulled.
    pub pull: bool,
    /// The content of the secrets, by id.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// SSH agents or keys, each `ID` or `ID=PATH`.
    pub ssh: Vec<String>,
    /// Entries for `/etc/hosts`, each `NAME=ADDRESS`.
    pub extra_hosts: Vec<String>,
    /// The size of `/dev/shm`.
    pub shm_bytes: Option<u64>,
    /// Limits, each `NAME=SOFT:HARD`.
    pub ulimits: Vec<String>,
    /// Permissions such as `network.host`.
    pub entitlements: Vec<String>,
}

impl Converter<'_> {
    /// Adds the build of a service if the caller wants builds, and otherwise a notice.
    pub(super) fn build(&mut self, service: &Fields<'_>) -> Result<()> {
        let field = service.get("build");
        if !self.reads_builds || !field.is_set() {
            self.declared.skips_builds |= field.is_set();
            self.no_effect(field, "only `skep stack deploy --build` builds the image");
            return Ok(());
        }
        let fields = field.fields()?;
        let section = self.build_section(&fields, service)?;
        KEYS_WITHOUT_EFFECT.into_iter().for_each(|(key, reason)| self.no_effect(fields.get(key), reason));
        if fields.get("privileged").flag()? {
            let problem = "is not possible, because steps have the restrictions of a container; remove it";
            return Err(fields.get("privileged").error(problem));
        }
        if section.dockerfile.is_some() && section.dockerfile_inline.is_some() {
            return Err(fields.get("dockerfile_inline").error("contradicts \"dockerfile\"; remove one of them"));
        }
        fields.finish()?;
        let service = self.service_name(service.own.key);
        self.result.builds.push(ServiceBuild { service, place: field.place.clone(), section });
        Ok(())
    }

    fn build_section(&mut self, fields: &Fields<'_>, service: &Fields<'_>) -> Result<BuildSection> {
        let text = |key| optional_text(fields.get(key));
        let hosts = fields.get("extra_hosts").items()?.into_iter().map(host);
        let hosts = hosts.map(|line| Ok(line?.rsplit(' ').collect::<Vec<_>>().join("=")));
        let ulimits = fields.get("ulimits").entries()?.into_iter().map(ulimit);
        let ulimits = ulimits.map(|limit| limit.map(|it| format!("{}={}:{}", it.name, it.soft, it.hard)));
        let ssh = fields.get("ssh").pairs()?.into_iter();
        Ok(BuildSection {
            context: text("context")?.unwrap_or_else(|| self.project.folder.clone()),
            dockerfile: text("dockerfile")?,
            dockerfile_inline: text("dockerfile_inline")?,
            contexts: self.build_contexts(fields.get("additional_contexts"))?,
            args: fields.get("args").pairs()?,
            labels: fields.get("labels").pairs()?,
            tags: fields.get("tags").texts()?,
            target: text("target")?,
            platform: self.build_platform(fields.get("platforms"), service.get("platform"))?,
            network: text("network")?,
            no_cache: fields.get("no_cache").flag()?,
            no_cache_filter: fields.get("no_cache_filter").text_or_texts()?,
            pull: fields.get("pull").flag()?,
            secrets: self.build_secrets(fields.get("secrets"))?,
            ssh: ssh.map(|(id, path)| if path.is_empty() { id } else { format!("{id}={path}") }).collect(),
            extra_hosts: hosts.collect::<Result<_>>()?,
            shm_bytes: fields.get("shm_size").bytes()?,
            ulimits: ulimits.collect::<Result<_>>()?,
            entitlements: fields.get("entitlements").texts()?,
        })
    }

    fn build_contexts(&self, field: Field<'_>) -> Result<BTreeMap<String, String>> {
        let mut contexts = BTreeMap::new();
        for (name, entry) in field.entries()? {
            let mut source = entry.required_text()?;
            if let Some(key) = source.strip_prefix(SERVICE_CONTEXT) {
                source = format!("{SERVICE_CONTEXT}{}", self.known_service(key, entry)?);
            }
            contexts.insert(name.to_owned(), source);
        }
        Ok(contexts)
    }

    fn build_platform(&mut self, listed: Field<'_>, of_service: Field<'_>) -> Result<Option<String>> {
        let mut platforms = listed.texts()?;
        if platforms.len() > 1 {
            self.no_effect(listed, "an image has one platform: the \"platform\" of its service, or that of the node");
            platforms.clear();
        }
        Ok(optional_text(of_service)?.or(platforms.pop()))
    }

    fn build_secrets(&mut self, field: Field<'_>) -> Result<BTreeMap<String, Vec<u8>>> {
        let mut secrets = BTreeMap::new();
        for item in field.items()? {
            let fields = item.fields()?;
            let (source, target) = (fields.get("source"), fields.get("target"));
            for key in ["uid", "gid", "mode"] {
                self.no_effect(fields.get(key), "set it in RUN --mount=type=secret");
            }
            fields.finish()?;
            secrets.insert(target.or(source).text()?, self.secret_for_build(&source.required_text()?, item)?);
        }
        Ok(secrets)
    }
}

fn optional_text(field: Field<'_>) -> Result<Option<String>> {
    field.parsed("a text", |text| Some(text.to_owned()))
}
