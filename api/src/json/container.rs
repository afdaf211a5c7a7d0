//! The container in the spec of a service.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_image_reference::ImageReference;
use skep_proto::model::container::{CONTAINER_PREFIX, UNCONFINED};
use skep_proto::model::moment::millis;
use skep_proto::model::spec::STOP_GRACE_DEFAULT;
use skep_proto::pb;

use super::body::{JsonBody, bodies, each, or_empty};
use super::fields::{BodyError, TextMap, choice, decode, ms, refuse_if, replace_set, unless_default};
use super::mount::{FileReferenceBody, ServiceMountBody};
use super::parts::{base64, each_or_null, nanos, or_null};

bodies! {
    pub(super) struct ContainerSpecBody for spec: pb::ContainerSpec {
        image: String => spec.image.clone(),
        labels: TextMap | null = labels,
        command: Vec<String> | null = command,
        args: Vec<String> | null = args,
        hostname: String | null = hostname,
        env: Vec<String> | null = env,
        dir: String | null = dir,
        user: String | null = user,
        groups: Vec<String> | null = groups,
        privileges: PrivilegesBody | null => or_empty(&spec.privileges),
        init: bool | null = init,
        stop_signal: String | null = stop_signal,
        tty as "TTY": bool | null = tty,
        open_stdin: bool | null = open_stdin,
        read_only: bool | null = read_only,
        mounts: Vec<ServiceMountBody> | null => each(&spec.mounts),
        stop_grace_period: Option<u64> => Some(nanos(spec.stop_grace_ms)),
        healthcheck: HealthBody | null => or_empty(&spec.health),
        hosts: Vec<String> | null = hosts,
        dns_config as "DNSConfig": DnsBody => DnsBody::of(spec),
        secrets: Vec<FileReferenceBody> | null => spec.secrets.iter().map(FileReferenceBody::secret).collect(),
        configs: Vec<FileReferenceBody> | null => spec.configs.iter().map(FileReferenceBody::config).collect(),
        sysctls: TextMap | null = sysctls,
        capability_add: Vec<String> | null => spec.cap_add.clone(),
        capability_drop: Vec<String> | null => spec.cap_drop.clone(),
        ulimits: Vec<Ulimit> | null => each(&spec.ulimits),
        oom_score_adj: i32 | null = oom_score_adj,
    } + request_only {
        isolation: String,
    } + response_only {
        image_digest => or_null(&spec.image_digest),
        domainname => or_null(&spec.domainname),
        shm_size => or_null(spec.shm_bytes),
        cgroup => spec.cgroup.as_ref().map(cgroup),
        pre_start => each_or_null(&spec.pre_start, pre_start_step),
        post_start => each_or_null(&spec.post_start, hook),
        pre_stop => each_or_null(&spec.pre_stop, hook),
    }

    struct HealthBody for check: pb::HealthCheck {
        test: Vec<String> | null = test,
        interval: u64 | null => nanos(check.interval_ms),
        timeout: u64 | null => nanos(check.timeout_ms),
        retries: u32 | null = retries,
        start_period: u64 | null => nanos(check.start_period_ms),
        start_interval: u64 | null => nanos(check.start_interval_ms),
    }

    struct DnsBody for spec: pb::ContainerSpec {
        nameservers: Vec<String> | null = dns,
        search: Vec<String> | null = dns_search,
        options: Vec<String> | null = dns_options,
    }

    struct Ulimit for limit: pb::Ulimit {
        name: String = name,
        soft: i64 = soft,
        hard: i64 = hard,
    }

    struct PrivilegesBody for part: pb::Privileges {
        selinux_context as "SELinuxContext": SelinuxBody | null => SelinuxBody::of(part),
        seccomp: Option<ProfileBody> => seccomp(&part.seccomp),
        app_armor: Option<ProfileBody> => (part.apparmor == UNCONFINED).then(|| profile("disabled", "")),
        no_new_privileges: bool | null = no_new_privileges,
    } + request_only {
        credential_spec: TextMap,
    } + response_only {
        app_armor_profile => if part.apparmor == UNCONFINED { Value::Null } else { or_null(&part.apparmor) },
        privileged => or_null(part.privileged),
        devices => each_or_null(&part.devices, device),
        device_cgroup_rules => or_null(&part.device_rules),
        pid_mode => namespace_mode(part.host_pid, &part.pid_container),
        ipc_mode => namespace_mode(part.host_ipc, &part.ipc_container),
        uts_mode as "UTSMode" => part.host_uts.then_some("host"),
        cgroupns_mode => part.host_cgroup.then_some("host"),
    }

    struct SelinuxBody for part: pb::Privileges {
        disable: bool | null = selinux_disabled,
        user: Option<String> => selinux_option(part, "user:"),
        role: Option<String> => selinux_option(part, "role:"),
        r#type: Option<String> => selinux_option(part, "type:"),
        level: Option<String> => selinux_option(part, "level:"),
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ProfileBody {
    mode: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    profile: String,
}

impl ContainerSpecBody {
    pub(super) fn apply(self, spec: &mut pb::ContainerSpec) -> Result<(), BodyError> {
        refuse_if(!matches!(self.isolation.as_str(), "" | "default"), "Isolation", "only Windows uses it")?;
        self.copy_to(spec);
        self.dns_config.copy_to(spec);
        if !is_same_image(spec, &self.image) {
            (spec.image, spec.image_digest) = (self.image, String::new());
        }
        spec.stop_grace_ms = self.stop_grace_period.map_or(millis(STOP_GRACE_DEFAULT), ms);
        spec.health = unless_default(pb::HealthCheck {
            interval_ms: ms(self.healthcheck.interval),
            timeout_ms: ms(self.healthcheck.timeout),
            start_period_ms: ms(self.healthcheck.start_period),
            start_interval_ms: ms(self.healthcheck.start_interval),
            ..self.healthcheck.to_message()
        });
        let mut privileges = spec.privileges.take().unwrap_or_default();
        self.privileges.apply(&mut privileges)?;
        spec.privileges = unless_default(privileges);

        replace_set(&mut spec.cap_add, self.capability_add);
        replace_set(&mut spec.cap_drop, self.capability_drop);
        replace_set(&mut spec.ulimits, self.ulimits.iter().map(Ulimit::to_message).collect());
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

impl PrivilegesBody {
    fn apply(self, privileges: &mut pb::Privileges) -> Result<(), BodyError> {
        let has_credentials = self.credential_spec.values().any(|value| !value.is_empty());
        refuse_if(has_credentials, "CredentialSpec", "only Windows uses it")?;
        self.copy_to(privileges);
        self.selinux_context.copy_to(privileges);
        let SelinuxBody { user, role, r#type, level, .. } = self.selinux_context;
        let parts = [("user", user), ("role", role), ("type", r#type), ("level", level)];
        let parts = parts.into_iter().map(|(name, value)| (name, value.unwrap_or_default()));
        let parts = parts.filter(|(_, value)| !value.is_empty());
        let parts: Vec<String> = parts.map(|(name, value)| format!("{name}:{value}")).collect();
        // Keep the stored SELinux options that the client has not changed. Docker's API cannot
        // express `filetype` or the order of the options, so the request contains neither. If they
        // were lost, the spec would change and the managers would replace the tasks.
        let options = &mut privileges.selinux_options;
        options.retain(|option| option.starts_with("filetype:") || parts.contains(option));
        let added: Vec<String> = parts.into_iter().filter(|part| !options.contains(part)).collect();
        options.extend(added);
        let seccomp = self.seccomp.unwrap_or_default();
        let modes = [("default", Some("")), (UNCONFINED, Some(UNCONFINED)), ("custom", None)];
        privileges.seccomp = match choice("seccomp mode", &seccomp.mode, &modes)? {
            Some(name) => name.to_owned(),
            None => {
                let profile = String::from_utf8(decode("Seccomp.Profile", &seccomp.profile)?).ok();
                let profile = profile.filter(|profile| !profile.is_empty());
                profile.ok_or_else(|| BodyError::new("the seccomp mode custom needs a profile in JSON"))?
            }
        };
        let modes = [("default", ""), ("disabled", UNCONFINED)];
        let apparmor = choice("AppArmor mode", &self.app_armor.unwrap_or_default().mode, &modes)?;
        // Docker's API cannot express the name of an AppArmor profile. So an update must keep the
        // stored profile name.
        if apparmor == UNCONFINED || privileges.apparmor == UNCONFINED {
            apparmor.clone_into(&mut privileges.apparmor);
        }
        Ok(())
    }
}

fn profile(mode: &str, profile: &str) -> ProfileBody {
    ProfileBody { mode: mode.to_owned(), profile: base64(profile.as_bytes()) }
}

fn seccomp(stored: &str) -> Option<ProfileBody> {
    match stored {
        "" => None,
        UNCONFINED => Some(profile(UNCONFINED, "")),
        custom => Some(profile("custom", custom)),
    }
}

fn selinux_option(part: &pb::Privileges, prefix: &str) -> Option<String> {
    part.selinux_options.iter().rev().find_map(|option| option.strip_prefix(prefix)).map(str::to_owned)
}

fn namespace_mode(is_host: bool, container: &str) -> Option<String> {
    match container {
        "" => is_host.then(|| "host".to_owned()),
        name => Some(format!("{CONTAINER_PREFIX}{name}")),
    }
}

fn device(part: &pb::Device) -> Value {
    json!({"PathOnHost": part.host_path, "PathInContainer": part.path, "CgroupPermissions": part.access})
}

fn cgroup(part: &pb::CgroupSettings) -> Value {
    or_null(json!({
        "CpuShares": or_null(part.cpu_shares),
        "CpusetCpus": or_null(&part.cpuset_cpus),
        "CpusetMems": or_null(&part.cpuset_mems),
        "MemoryReservation": or_null(part.memory_reservation_bytes),
        "MemorySwap": or_null(part.memory_swap_bytes),
        "MemorySwappiness": part.memory_swappiness,
        "BlkioWeight": or_null(part.blkio_weight),
        "BlkioWeightDevice": or_null(&part.device_weights),
        "BlkioDeviceReadBps": or_null(&part.device_read_bps),
        "BlkioDeviceWriteBps": or_null(&part.device_write_bps),
        "BlkioDeviceReadIOps": or_null(&part.device_read_iops),
        "BlkioDeviceWriteIOps": or_null(&part.device_write_iops),
        "CpuQuota": or_null(part.cpu_quota_us),
        "CpuPeriod": or_null(part.cpu_period_us),
        "OomKillDisable": or_null(part.oom_kill_disable),
    }))
}

fn pre_start_step(part: &pb::PreStartStep) -> Value {
    let mut step = hook(&part.hook.clone().unwrap_or_default());
    step["Image"] = or_null(&part.image);
    step
}

fn hook(part: &pb::Hook) -> Value {
    json!({
        "Command": part.command,
        "User": or_null(&part.user),
        "Dir": or_null(&part.dir),
        "Env": or_null(&part.env),
        "Privileged": or_null(part.privileged),
    })
}
