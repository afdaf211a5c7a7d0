//! Converts the top-level networks, volumes, secrets and configs. A stack creates such an object
//! only if a service uses it.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use skep_proto::model::object::{CONFIG_BYTES_MAX, SECRET_BYTES_MAX};
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;

use super::networks::NODE_NETWORKS;
use super::stack::Converter;
use crate::field::{Field, Fields};
use crate::remark::{Place, Remarks, Result};

/// The network options that overlay networks support.
const NETWORK_OPTIONS: [&str; 2] = ["encrypted", "com.docker.network.driver.mtu"];

/// The top-level definitions of a project.
#[derive(Debug, Default)]
pub(super) struct Declarations {
    /// The name and the options of each volume, by its key.
    pub(super) volumes: BTreeMap<String, (String, pb::VolumeOptions)>,
    /// Networks, secrets and configs, by their section and key.
    objects: BTreeMap<(String, String), Declaration>,
    /// The keys of the secrets that builds use.
    build_secrets: BTreeSet<String>,
    /// Whether a build, which may use any secret, is not read.
    pub(super) skips_builds: bool,
}

#[derive(Debug)]
struct Declaration {
    /// The spec of the object. An external object has no content.
    spec: pb::ObjectSpec,
    place: Place,
    /// Remarks about this object. They are reported only if a service uses the object.
    remarks: Remarks,
    is_used: bool,
}

impl Converter<'_> {
    pub(super) fn declare(&mut self, root: &Fields<'_>) -> Result<()> {
        for (key, field) in root.get("volumes").entries()? {
            let volume = self.volume_declaration(field)?;
            self.declared.volumes.insert(key.to_owned(), volume);
        }
        for section in ["networks", "secrets", "configs"] {
            for (key, field) in root.get(section).entries()? {
                let outer = std::mem::take(&mut self.remarks);
                let spec = self.object(section, field)?;
                self.budget.spend(spec.encoded_len(), field.place)?;
                let remarks = std::mem::replace(&mut self.remarks, outer);
                self.remarks.secret_files.extend(remarks.secret_files.iter().cloned());
                self.remarks.used_variables.extend(remarks.used_variables.iter().cloned());
                let declaration = Declaration { spec, place: field.place.clone(), remarks, is_used: false };
                self.declared.objects.insert((section.to_owned(), key.to_owned()), declaration);
            }
        }
        Ok(())
    }

    /// Marks an object as used, and returns its name in the cluster.
    pub(super) fn use_object(&mut self, section: &str, key: &str, user: Field<'_>) -> Result<String> {
        let index = (section.to_owned(), key.to_owned());
        if (section, key) == ("networks", "default") && !self.declared.objects.contains_key(&index) {
            let content = Some(Content::Network(pb::NetworkContent::default()));
            let labels = [(NAMESPACE_LABEL.to_owned(), self.project.name.clone())].into();
            let spec = pb::ObjectSpec { name: self.scoped(key), labels, content };
            let declaration =
                Declaration { spec, place: user.place.clone(), remarks: Remarks::default(), is_used: true };
            self.declared.objects.insert(index.clone(), declaration);
        }
        let declaration = self.declared.objects.get_mut(&index);
        let declaration = declaration
            .ok_or_else(|| user.place.error(format!("{key:?} is not declared; add it to the top-level {section:?}")))?;
        declaration.is_used = true;
        self.budget.spend(declaration.spec.name.len(), user.place)?;
        Ok(declaration.spec.name.clone())
    }

    /// Returns the content of a secret. The cluster gets the secret only if a task uses it too.
    pub(super) fn secret_for_build(&mut self, key: &str, user: Field<'_>) -> Result<Vec<u8>> {
        let declared = self.declared.objects.get(&("secrets".to_owned(), key.to_owned()));
        let Some((Some(Content::Secret(secret)), remarks)) = declared.map(|it| (&it.spec.content, &it.remarks)) else {
            let advice = "declare it in the top-level \"secrets\" with \"file\" or \"environment\"";
            return Err(user.place.error(format!("a build cannot read the secret {key:?}; {advice}")));
        };
        self.budget.spend(secret.data.len(), user.place)?;
        self.remarks.missing.extend_from_slice(&remarks.missing);
        self.declared.build_secrets.insert(key.to_owned());
        Ok(secret.data.clone())
    }

    /// Returns whether the file has the content of a secret with this key or this name in the cluster.
    pub(super) fn creates_secret(&self, word: &str) -> bool {
        let mut own =
            self.declared.objects.iter().filter(|(_, it)| matches!(it.spec.content, Some(Content::Secret(_))));
        own.any(|((_, key), it)| key == word || it.spec.name == word)
    }

    /// Returns whether the stack uses an object that it does not create.
    pub(super) fn is_external(&self, section: &str, key: &str) -> bool {
        let declaration = self.declared.objects.get(&(section.to_owned(), key.to_owned()));
        declaration.is_some_and(|declaration| declaration.spec.content.is_none())
    }

    /// Returns the objects that the stack must create.
    pub(super) fn used_objects(&mut self) -> Result<Vec<pb::ObjectSpec>> {
        let mut used = BTreeMap::new();
        for ((section, key), Declaration { spec, place, remarks, is_used }) in
            std::mem::take(&mut self.declared.objects)
        {
            if !is_used {
                let is_for_build = self.declared.skips_builds || self.declared.build_secrets.contains(&key);
                if section != "secrets" || !is_for_build {
                    self.remarks.notice(&place, format!("{key:?} has no effect: no service uses it"));
                }
                continue;
            }
            self.remarks.notices.extend(remarks.notices);
            self.remarks.missing.extend(remarks.missing);
            self.result.places.entry(spec.name.clone()).or_insert_with(|| place.clone());
            if spec.content.is_some()
                && *used.entry((section, spec.name.clone())).or_insert_with(|| spec.clone()) != spec
            {
                return Err(
                    place.error(format!("two different objects have the name {}; rename one of them", spec.name))
                );
            }
        }
        Ok(used.into_values().collect())
    }

    /// Returns the cluster-wide name of an object, and whether the object is external.
    fn identity(&mut self, fields: &Fields<'_>) -> Result<(String, bool)> {
        let (external, name) = (fields.get("external"), fields.get("name"));
        let (is_external, name) = if external.is_set() && !external.is_text() {
            let inner = external.fields()?;
            let name = self.prefer(inner.get("name"), name);
            inner.finish()?;
            (true, name)
        } else {
            (external.flag()?, name)
        };
        let default = if is_external { fields.own.key.to_owned() } else { self.scoped(fields.own.key) };
        if is_external {
            for (_, field) in fields.own.entries()?.into_iter().filter(|(key, _)| !matches!(*key, "name" | "external"))
            {
                self.no_effect(field, "the stack does not create an external object");
            }
        }
        Ok((if name.is_set() { name.text()? } else { default }, is_external))
    }

    fn volume_declaration(&mut self, field: Field<'_>) -> Result<(String, pb::VolumeOptions)> {
        let fields = field.fields()?;
        let (name, is_external) = self.identity(&fields)?;
        let options = pb::VolumeOptions {
            labels: self.labels(fields.get("labels"))?,
            driver: fields.get("driver").text()?,
            driver_options: fields.get("driver_opts").pairs()?,
            no_copy: false,
        };
        super::backup::check_keys(&fields)?;
        fields.finish()?;
        Ok((name, if is_external { pb::VolumeOptions::default() } else { options }))
    }

    fn object(&mut self, section: &str, field: Field<'_>) -> Result<pb::ObjectSpec> {
        let fields = field.fields()?;
        let (name, is_external) = self.identity(&fields)?;
        let labels = self.labels(fields.get("labels"))?;
        let is_node_network = section == "networks" && NODE_NETWORKS.contains(&name.as_str());
        if is_node_network && !is_external {
            self.check_node_network(&fields)?;
        }
        if is_external || is_node_network {
            return Ok(pb::ObjectSpec { name, labels, content: None });
        }
        let content = match section {
            "networks" => Content::Network(self.network(&fields)?),
            "secrets" => Content::Secret(self.file_content(&fields, "secrets", SECRET_BYTES_MAX - 1)?),
            _ => Content::Config(self.file_content(&fields, "configs", CONFIG_BYTES_MAX)?),
        };
        fields.finish()?;
        Ok(pb::ObjectSpec { name, labels, content: Some(content) })
    }

    /// Checks the keys of a network that exists on each node, such as `bridge`.
    fn check_node_network(&mut self, fields: &Fields<'_>) -> Result<()> {
        let internal = fields.get("internal");
        if internal.flag()? {
            return Err(internal.error("is not possible for a network of the node; give the network another name"));
        }
        for key in ["driver", "driver_opts", "attachable", "enable_ipv4", "enable_ipv6", "ipam", "labels"] {
            self.no_effect(fields.get(key), "the stack does not create a network of the node");
        }
        fields.finish()
    }

    fn network(&mut self, fields: &Fields<'_>) -> Result<pb::NetworkContent> {
        let driver = fields.get("driver");
        match driver.text()?.as_str() {
            // An overlay does for a swarm what a bridge does for one machine.
            "" | "overlay" | "bridge" => {}
            _ => return Err(driver.error("must be overlay; for the network of the node, write \"network_mode: host\"")),
        }
        let mut options = BTreeMap::new();
        for (key, option) in fields.get("driver_opts").entries()? {
            if NETWORK_OPTIONS.contains(&key) {
                options.insert(key.to_owned(), option.text()?);
            } else {
                self.remarks
                    .notice(option.place, format!("{key:?} has no effect: overlay networks have no such option"));
            }
        }
        if fields.get("enable_ipv4").optional_flag()? == Some(false) {
            return Err(fields
                .get("enable_ipv4")
                .error("cannot be false, because each overlay network has IPv4; remove it"));
        }
        let ipam = fields.get("ipam").fields()?;
        ipam.get("driver").choice(&[("default", ())])?;
        self.no_effect(ipam.get("options"), "the managers give out the addresses");
        let subnets = ipam.get("config").items()?.into_iter().map(subnet).collect::<Result<_>>()?;
        ipam.finish()?;
        Ok(pb::NetworkContent {
            attachable: fields.get("attachable").flag()?,
            internal: fields.get("internal").flag()?,
            ipv6: fields.get("enable_ipv6").flag()?,
            subnets,
            options,
            ..Default::default()
        })
    }

    /// Returns the content of a secret or config. The data is empty if the source file or variable
    /// is missing.
    fn file_content(
        &mut self,
        fields: &Fields<'_>,
        section: &'static str,
        bytes_max: usize,
    ) -> Result<pb::FileContent> {
        if let Some(driver) = ["driver", "driver_opts"].map(|key| fields.get(key)).iter().find(|field| field.is_set()) {
            return Err(driver
                .error("is not possible, because Skep has no plugins for secrets; use \"file\" or \"environment\""));
        }
        let template_driver = fields.get("template_driver").text()?;
        let sources = ["file", "environment", "content"].map(|key| fields.get(key));
        fields.finish()?;
        let given: Vec<Field<'_>> = sources.into_iter().filter(|source| source.is_set()).collect();
        let [source] = given[..] else {
            return Err(fields
                .own
                .error("needs exactly one of \"file\", \"environment\", \"content\" and \"external\""));
        };
        let text = source.text()?;
        if (section, source.key) == ("secrets", "file") {
            self.remarks.secret_files.insert(text.clone());
        } else if source.key == "environment" {
            self.remarks.used_variables.insert(text.clone());
        }
        let data = match source.key {
            "file" => self.file(&text, source),
            "content" => Some(text.into_bytes()),
            _ => self
                .project
                .variables
                .of(section, fields.own.key)
                .get(&text)
                .map(|value| value.clone().into_bytes())
                .or_else(|| {
                    self.remarks.miss(
                        source.place,
                        format!("the variable {text} needs a value: set it in the environment or in .env"),
                    );
                    None
                }),
        };
        match data.as_ref().map(Vec::len) {
            Some(0) => self.remarks.miss(source.place, format!("{:?} is empty, but it needs content", fields.own.key)),
            Some(bytes) if bytes > bytes_max => {
                return Err(
                    source.error(format!("has {bytes} bytes, and at most {bytes_max} are possible; use a volume"))
                );
            }
            _ => {}
        }
        Ok(pb::FileContent { data: data.unwrap_or_default(), template_driver })
    }

    /// Returns the content of a file. If the file is missing, adds a remark.
    pub(super) fn file(&mut self, path: &str, user: Field<'_>) -> Option<Vec<u8>> {
        let content = self.machine.read(path);
        content.map_err(|error| self.remarks.miss(user.place, format!("the file {path} cannot be read: {error}"))).ok()
    }
}

fn subnet(field: Field<'_>) -> Result<pb::Subnet> {
    let fields = field.fields()?;
    let (cidr, gateway) = (fields.get("subnet"), fields.get("gateway").text()?);
    let (ip_range, aux_addresses) = (fields.get("ip_range").text()?, fields.get("aux_addresses").pairs()?);
    fields.finish()?;
    Ok(pb::Subnet { cidr: cidr.required_text()?, gateway, ip_range, aux_addresses, ..Default::default() })
}
