//! The container in the spec of a service.

use serde::Deserialize;
use skep_image_reference::ImageReference;
use skep_proto::model::moment::millis;
use skep_proto::model::spec::STOP_GRACE_DEFAULT;
use skep_proto::pb;

use super::fields::{TextMap, choice, decode, ms, refuse_if, replace_set, unless_default};
use super::mount::{FileReferenceBody, ServiceMountBody};
use crate::error::HttpError;
use crate::model::Ulimit;
use crate::model::swarm::container::UNCONFINED;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ContainerSpecBody {
    image: String,
    labels: TextMap,
    command: Vec<String>,
    args: Vec<String>,
    hostname: String,
    env: Vec<String>,
    dir: String,
    user: String,
    groups: Vec<String>,
    privileges: PrivilegesBody,
    init: bool,
    stop_signal: String,
    tty: bool,
    open_stdin: bool,
    read_only: bool,
    mounts: Vec<ServiceMountBody>,
    stop_grace_period: Option<u64>,
    healthcheck: HealthBody,
    hosts: Vec<String>,
    dns_config: DnsBody,
    secrets: Vec<FileReferenceBody>,
    configs: Vec<FileReferenceBody>,
    isolation: String,
    sysctls: TextMap,
    capability_add: Vec<String>,
    capability_drop: Vec<String>,
    ulimits: Vec<Ulimit>,
    oom_score_adj: i32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HealthBody {
    test: Vec<String>,
    interval: u64,
    timeout: u64,
    retries: u32,
    start_period: u64,
    start_interval: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DnsBody {
    nameservers: Vec<String>,
    search: Vec<String>,
    options: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PrivilegesBody {
    credential_spec: TextMap,
    selinux_context: SelinuxBody,
    seccomp: ProfileBody,
    app_armor: ProfileBody,
    no_new_privileges: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SelinuxBody {
    disable: bool,
    user: String,
    role: String,
    r#type: String,
    level: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ProfileBody {
    mode: String,
    profile: String,
}

impl ContainerSpecBody {
    pub(super) fn apply(self, spec: &mut pb::ContainerSpec) -> Result<(), HttpError> {
        refuse_if(!matches!(self.isolation.as_str(), "" | "default"), "Isolation", "only Windows uses it")?;
        if !is_same_image(spec, &self.image) {
            (spec.image, spec.image_digest) = (self.image, String::new());
        }
        (spec.command, spec.args, spec.env) = (self.command, self.args, self.env);
        (spec.dir, spec.user, spec.groups) = (self.dir, self.user, self.groups);
        (spec.labels, spec.hostname, spec.hosts) = (self.labels, self.hostname, self.hosts);
        (spec.init, spec.tty, spec.open_stdin, spec.read_only) = (self.init, self.tty, self.open_stdin, self.read_only);
        (spec.sysctls, spec.oom_score_adj) = (self.sysctls, self.oom_score_adj);
        spec.stop_signal = self.stop_signal;
        spec.stop_grace_ms = self.stop_grace_period.map_or(millis(STOP_GRACE_DEFAULT), ms);
        let DnsBody { nameservers, search, options } = self.dns_config;
        (spec.dns, spec.dns_search, spec.dns_options) = (nameservers, search, options);
        spec.health = unless_default(self.healthcheck.into());
        let mut privileges = spec.privileges.take().unwrap_or_default();
        self.privileges.apply(&mut privileges)?;
        spec.privileges = unless_default(privileges);

        replace_set(&mut spec.cap_add, self.capability_add);
        replace_set(&mut spec.cap_drop, self.capability_drop);
        let ulimit = |Ulimit { name, soft, hard }| pb::Ulimit { name, soft, hard };
        replace_set(&mut spec.ulimits, self.ulimits.into_iter().map(ulimit).collect());
        let mounts = self.mounts.into_iter().map(|mount| mount.apply(&spec.mounts)).collect::<Result<_, _>>()?;
        replace_set(&mut spec.mounts, mounts);
        for (stored, files) in [(&mut spec.secrets, self.secrets), (&mut spec.configs, self.configs)] {
            let files = files.into_iter().map(|file| file.apply(stored)).collect::<Result<_, _>>()?;
            replace_set(stored, files);
        }
        Ok(())
    }
}

/// Returns whether the client's image name and the stored spec refer to the same image. The names
/// can differ, because the `docker` command adds the tag `latest` to a name without a tag. The
/// command may also add the digest, which Skep stores separately.
fn is_same_image(stored: &pb::ContainerSpec, image: &str) -> bool {
    let (Ok(old), Ok(new)) = (ImageReference::parse(&stored.image), ImageReference::parse(image)) else { return false };
    let pinned = stored.image_digest.rsplit('@').next().filter(|digest| !digest.is_empty());
    old == new || (old.familiar() == new.familiar() && pinned.is_some() && pinned == new.digest())
}

impl From<HealthBody> for pb::HealthCheck {
    fn from(body: HealthBody) -> Self {
        Self {
            test: body.test,
            interval_ms: ms(body.interval),
            timeout_ms: ms(body.timeout),
            retries: body.retries,
            start_period_ms: ms(body.start_period),
            start_interval_ms: ms(body.start_interval),
        }
    }
}

impl PrivilegesBody {
    fn apply(self, privileges: &mut pb::Privileges) -> Result<(), HttpError> {
        let has_credentials = self.credential_spec.values().any(|value| !value.is_empty());
        refuse_if(has_credentials, "CredentialSpec", "only Windows uses it")?;
        let SelinuxBody { disable, user, role, r#type, level } = self.selinux_context;
        let parts = [("user", user), ("role", role), ("type", r#type), ("level", level)];
        let parts = parts.into_iter().filter(|(_, value)| !value.is_empty());
        let parts: Vec<String> = parts.map(|(name, value)| format!("{name}:{value}")).collect();
        // Keep the stored SELinux options that the client has not changed. Docker's API cannot
        // express `filetype` or the order of the options, so the request contains neither. If they
        // were lost, the spec would change and the managers would replace the tasks.
        let options = &mut privileges.selinux_options;
        options.retain(|option| option.starts_with("filetype:") || parts.contains(option));
        let added: Vec<String> = parts.into_iter().filter(|part| !options.contains(part)).collect();
        options.extend(added);
        privileges.selinux_disabled = disable;
        let modes = [("default", Some("")), (UNCONFINED, Some(UNCONFINED)), ("custom", None)];
        privileges.seccomp = match choice("seccomp mode", &self.seccomp.mode, &modes)? {
            Some(name) => name.to_owned(),
            None => {
                let profile = String::from_utf8(decode("Seccomp.Profile", &self.seccomp.profile)?).ok();
                let profile = profile.filter(|profile| !profile.is_empty());
                profile.ok_or_else(|| HttpError::invalid("the seccomp mode custom needs a profile in JSON"))?
            }
        };
        let modes = [("default", ""), ("disabled", UNCONFINED)];
        let apparmor = choice("AppArmor mode", &self.app_armor.mode, &modes)?;
        // Docker's API cannot express the name of an AppArmor profile. So an update must keep the
        // stored profile name.
        if apparmor == UNCONFINED || privileges.apparmor == UNCONFINED {
            apparmor.clone_into(&mut privileges.apparmor);
        }
        privileges.no_new_privileges = self.no_new_privileges;
        Ok(())
    }
}
