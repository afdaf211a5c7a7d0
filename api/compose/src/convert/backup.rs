//! Converts the key `x-skep.backup` of volumes, mounts and services to the labels of services.

use skep_proto::model::backup_policy::{BackupPolicy, POLICY_KEYS, POLICY_LABEL, policy_label};
use skep_proto::pb;

use super::paths::mounts;
use super::stack::Converter;
use crate::field::{Field, Fields};
use crate::remark::Result;

/// Returns the text of a policy, or `None` if the key is not set.
fn policy(field: Field<'_>) -> Result<Option<String>> {
    if field.is_text() || !field.is_set() {
        return Ok(field.optional_flag()?.map(|is_on| is_on.to_string()));
    }
    let fields = field.fields()?;
    let mut settings = Vec::new();
    for setting in POLICY_KEYS.map(|key| fields.get(key)).into_iter().filter(|setting| setting.is_set()) {
        let value = match setting.key {
            "to" => setting.text_or_texts()?.join(","),
            "keep" if setting.is_text() => format!("last:{}", setting.text()?),
            "keep" => {
                setting.pairs()?.iter().map(|(rule, count)| format!("{rule}:{count}")).collect::<Vec<_>>().join(",")
            }
            _ => setting.text()?,
        };
        settings.push(format!("{}={value}", setting.key));
        settings
            .join("; ")
            .parse::<BackupPolicy>()
            .map_err(|reason| setting.error(format!("is not valid: {reason}")))?;
    }
    if fields.get("service").is_set() && !fields.get("tar_command").is_set() {
        return Err(fields.get("service").error("needs \"tar_command\""));
    }
    fields.finish()?;
    Ok(Some(settings.join("; ")))
}

fn backup_key<'a>(owner: &Fields<'a>) -> Result<Field<'a>> {
    Ok(owner.get("x-skep").fields()?.get("backup"))
}

/// Returns the labels for the mounts at which a service writes to a volume, or only reads it.
fn labels_for(spec: &pb::ServiceSpec, volume: &str, read_only: bool) -> Vec<String> {
    mounts(spec)
        .filter(|mount| mount.source == volume && mount.read_only == read_only)
        .map(|mount| policy_label(&mount.target))
        .collect()
}

/// Adds the policies that a service has for itself and for its mounts.
pub(super) fn apply(service: &Fields<'_>, spec: &mut pb::ServiceSpec) -> Result<()> {
    let own = backup_key(service)?;
    if let Some(text) = policy(own)? {
        if text.contains("tar_command=") {
            return Err(own.error("is for all volumes of the service; give \"tar_command\" to one volume or mount"));
        }
        spec.labels.insert(POLICY_LABEL.to_owned(), text);
    }
    for item in service.get("volumes").items()? {
        let mount = item.fields()?;
        if let Some(text) = policy(backup_key(&mount)?)? {
            spec.labels.insert(policy_label(&mount.get("target").text()?), text);
        }
    }
    Ok(())
}

/// Refuses other keys than `backup` and `cache` in the key `x-skep` of a volume or its mount.
pub(super) fn check_keys(owner: &Fields<'_>) -> Result<()> {
    let extension = owner.get("x-skep").fields()?;
    extension.get("backup");
    extension.get("cache");
    extension.finish()
}

impl Converter<'_> {
    /// Gives the policy of each top-level volume to the services that write to it, or else to its readers.
    /// Only one of them gets the command.
    pub(super) fn add_backup_labels(&mut self, root: &Fields<'_>, services: &mut [pb::StackService]) -> Result<()> {
        for (key, declaration) in root.get("volumes").entries()? {
            let field = backup_key(&declaration.fields()?)?;
            let (Some(text), Some((volume, _))) = (policy(field)?, self.declared.volumes.get(key)) else { continue };
            let read_only =
                services.iter().flat_map(|it| &it.spec).all(|spec| labels_for(spec, volume, false).is_empty());
            let specs = services.iter_mut().filter_map(|service| service.spec.as_mut());
            let writers: Vec<_> = specs.filter(|spec| !labels_for(spec, volume, read_only).is_empty()).collect();
            if writers.is_empty() {
                self.remarks
                    .notice(field.place, format!("{key:?} gets no snapshots: no service of the stack mounts it"));
                continue;
            }
            let common = text.split_once("tar_command=").map(|(common, _)| common.trim_end_matches("; "));
            let names: Vec<String> = writers.iter().map(|spec| spec.name.clone()).collect();
            let runner = common.map(|_| self.runner(field, &names)).transpose()?;
            for spec in writers {
                let own = common.filter(|_| runner.as_ref() != Some(&spec.name)).unwrap_or(&text);
                for label in labels_for(spec, volume, read_only) {
                    spec.labels.entry(label).or_insert_with(|| own.to_owned());
                }
            }
        }
        Ok(())
    }

    /// Returns the writer that runs the command of a policy.
    fn runner(&self, policy: Field<'_>, writers: &[String]) -> Result<String> {
        let field = policy.fields()?.get("service");
        let name = match writers {
            _ if field.is_set() => Some(self.known_service(&field.text()?, field)?),
            [only] => Some(only.clone()),
            _ => None,
        };
        name.filter(|name| writers.contains(name))
            .ok_or_else(|| field.error("must name the service that writes to the volume and runs \"tar_command\""))
    }
}
