//! Checks the kernel options, logging options and hooks of a container. The node checks them again,
//! because only the node knows some facts, such as which devices exist.

use skep_common::size::{self, is_log_size};
use skep_proto::model::container::{
    CgroupSettings, Device, Hook, LogDriver, PRE_START_STEPS_MAX, Privileges, UNCONFINED, Ulimit,
};
use skep_proto::model::network::network_container;
use skep_proto::model::{ContainerSpec, HealthTest, TaskSpec};

use super::at_most;
use super::container::{container, no_zero, refuse, user};
use super::invalid::Invalid;
use crate::limits::{DISKS_MAX, HOOKS_MAX};

/// Names of the process resource limits (ulimits). *Source:* getrlimit(2).
const ULIMITS: &str =
    "as core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime sigpending stack";

/// Kernel parameters of the IPC namespace. *Source:* ipc_namespaces(7).
const IPC_SYSCTLS: &str = "msgmax msgmnb msgmni sem shm_rmid_forced shmall shmmax shmmni";

pub(super) fn options(task: &TaskSpec) -> Result<(), Invalid> {
    let spec = &task.container;
    let mut words = spec.groups.iter().chain(&spec.dns_search).chain(&spec.dns_options);
    if let Some(text) = words.find(|text| text.is_empty() || text.contains(|c: char| c.is_whitespace() || c == '\0')) {
        return refuse("a group, search domain or DNS option", text, "it must be one word");
    }
    if spec.domainname.len() > 64 || !spec.domainname.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
    {
        return refuse("the domain name", &spec.domainname, "use at most 64 letters, digits, '-', '.' and '_'");
    }
    if !(-1_000..=1_000).contains(&spec.oom_score_adj) {
        let value = spec.oom_score_adj.to_string();
        return Err(Invalid::Number { field: "the OOM score", value, rule: "between -1000 and 1000" });
    }
    match &spec.health.test {
        HealthTest::Command(words) => words.iter().try_for_each(|word| no_zero("the health check", word))?,
        HealthTest::Shell(line) => no_zero("the health check", line)?,
        HealthTest::Inherit | HealthTest::None => {}
    }
    spec.sysctls.keys().try_for_each(|name| sysctl(name, &spec.privileges))?;
    spec.ulimits.iter().try_for_each(ulimit)?;
    privileges(spec)?;
    shared_namespaces(task)?;
    cgroup(&spec.cgroup, task.limits.memory_bytes)?;
    cpu_quota(&spec.cgroup, task.limits.nano_cpus)?;
    disk_limits(&spec.cgroup)?;
    log_driver(&spec.log_driver)?;
    at_most("pre-start steps", spec.pre_start.len(), PRE_START_STEPS_MAX)?;
    spec.pre_start.iter().try_for_each(|step| container(&spec.of_step(step)))?;
    at_most("hooks", spec.post_start.len() + spec.pre_stop.len(), HOOKS_MAX)?;
    spec.post_start.iter().chain(&spec.pre_stop).try_for_each(hook)
}

fn sysctl(name: &str, privileges: &Privileges) -> Result<(), Invalid> {
    let dotted = name.replace('/', ".");
    let is_ipc = dotted.starts_with("fs.mqueue.")
        || dotted.strip_prefix("kernel.").is_some_and(|rest| IPC_SYSCTLS.split(' ').any(|known| known == rest));
    let is_own = dotted.starts_with("net.")
        || (is_ipc && !privileges.host_ipc)
        || (dotted == "kernel.domainname" && !privileges.host_uts);
    if is_own && !dotted.contains("..") {
        return Ok(());
    }
    refuse("a sysctl", name, "it belongs to no namespace of the container; set it on the nodes instead")
}

fn ulimit(limit: &Ulimit) -> Result<(), Invalid> {
    let Ulimit { name, soft, hard } = limit;
    let rule = match () {
        () if !ULIMITS.split(' ').any(|known| known == name) => {
            "the kernel has no such limit; use a name such as nofile"
        }
        () if *soft < -1 || *hard < -1 => "only -1, which means unlimited, may be negative",
        () if soft.cast_unsigned() > hard.cast_unsigned() => "the soft limit is higher than the hard limit",
        () => return Ok(()),
    };
    refuse("a ulimit", &format!("{name}={soft}:{hard}"), rule)
}

fn privileges(spec: &ContainerSpec) -> Result<(), Invalid> {
    let Privileges { seccomp, apparmor, devices, device_rules, host_uts, .. } = &spec.privileges;
    if apparmor.len() > 255 || apparmor.contains(char::is_control) {
        return refuse("the AppArmor profile", apparmor, "a name has at most 255 printable characters");
    }
    if !matches!(seccomp.as_str(), "" | UNCONFINED) && !seccomp.trim_start().starts_with('{') {
        return refuse("the seccomp profile", seccomp, "give unconfined, or a profile in Docker's JSON format");
    }
    if let Some(option) = spec.privileges.selinux_options.iter().find(|option| !is_selinux_option(option)) {
        return refuse("the SELinux option", option, "write user, role, type, filetype or level, a colon and a name");
    }
    if *host_uts && !spec.hostname.is_empty() {
        return refuse("the hostname", &spec.hostname, "the container uses the UTS namespace of the node");
    }
    devices.iter().try_for_each(device)?;
    match device_rules.iter().find(|rule| !is_device_rule(rule)) {
        Some(rule) => refuse("a device rule", rule, "write the type, the numbers and the access, as in c 10:200 rwm"),
        None => Ok(()),
    }
}

/// Checks the namespaces that a task shares with other containers.
fn shared_namespaces(task: &TaskSpec) -> Result<(), Invalid> {
    let (spec, privileges) = (&task.container, &task.container.privileges);
    for (field, name, is_host) in [
        ("the container for the pid namespace", &privileges.pid_container, privileges.host_pid),
        ("the container for the IPC namespace", &privileges.ipc_container, privileges.host_ipc),
    ] {
        if name.is_empty() {
            continue;
        }
        if is_host {
            return refuse(field, name, "the task already uses this namespace of the node");
        }
        container_name(field, name)?;
    }
    let Some(name) = network_container(&task.networks) else { return Ok(()) };
    let field = "the container for the network";
    if !spec.hostname.is_empty() || !spec.dns.is_empty() || !spec.hosts.is_empty() {
        return refuse(field, name, "the task gets its hostname, DNS servers and hosts from that container; omit them");
    }
    container_name(field, name)
}

fn container_name(field: &'static str, name: &str) -> Result<(), Invalid> {
    let is_valid = (2..=255).contains(&name.len())
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if is_valid {
        return Ok(());
    }
    refuse(field, name, "a name has 2 to 255 letters, digits, '_', '.' and '-', and begins with a letter or digit")
}

fn is_selinux_option(option: &str) -> bool {
    let (name, value) = option.split_once(':').unwrap_or_default();
    let signs = if name == "level" { "_-.:," } else { "_-." };
    let is_plain = value.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c));
    ["user", "role", "type", "filetype", "level"].contains(&name) && is_plain && (1..=255).contains(&value.len())
}

fn device(Device { host_path, path, access }: &Device) -> Result<(), Invalid> {
    let is_path = |path: &str| path.starts_with('/') && !path.contains('\0');
    if is_path(host_path) && is_path(path) && is_access(access) {
        return Ok(());
    }
    refuse("a device", &format!("{host_path}:{path}:{access}"), "write /dev/NAME or /dev/NAME:/dev/OTHER:rwm")
}

fn is_access(text: &str) -> bool {
    (1..=3).contains(&text.len()) && text.chars().all(|letter| "rwm".contains(letter))
}

fn is_device_rule(text: &str) -> bool {
    let is_number = |text: &str| text == "*" || text.parse::<u32>().is_ok();
    let ["a" | "b" | "c", numbers, access] = text.split(' ').collect::<Vec<_>>()[..] else { return false };
    is_access(access) && numbers.split_once(':').is_some_and(|(major, minor)| is_number(major) && is_number(minor))
}

fn cgroup(settings: &CgroupSettings, memory_bytes: u64) -> Result<(), Invalid> {
    let is_range = |part: &str| part.splitn(2, '-').all(|number| number.parse::<u16>().is_ok());
    for set in [&settings.cpuset_cpus, &settings.cpuset_mems] {
        if !set.is_empty() && !set.split(',').all(is_range) {
            return refuse("a cpuset", set, "give numbers and ranges, as in 0-2,5");
        }
    }
    if memory_bytes > 0 && settings.memory_reservation_bytes > memory_bytes {
        let value = settings.memory_reservation_bytes.to_string();
        return Err(Invalid::Number { field: "the soft memory limit", value, rule: "at most the memory limit" });
    }
    let swap = settings.memory_swap_bytes;
    if swap < -1 || (swap > 0 && !(1..=swap.cast_unsigned()).contains(&memory_bytes)) {
        let rule = "-1, or at least the memory limit, which must be set too";
        return Err(Invalid::Number { field: "the limit for memory and swap", value: swap.to_string(), rule });
    }
    Ok(())
}

fn cpu_quota(settings: &CgroupSettings, nano_cpus: u64) -> Result<(), Invalid> {
    let (quota, period) = (settings.cpu_quota_us, settings.cpu_period_us);
    let (field, value, rule) = match () {
        () if quota > 0 && nano_cpus > 0 => ("the CPU quota", quota, "0 if the service has a limit in CPUs"),
        () if period > 0 && nano_cpus > 0 => ("the CPU period", period, "0 if the service has a limit in CPUs"),
        () if (1..1_000).contains(&quota) => ("the CPU quota", quota, "at least 1000 microseconds"),
        () if (1..1_000).contains(&period) || period > 1_000_000 => {
            ("the CPU period", period, "between 1000 and 1000000 microseconds")
        }
        () => return Ok(()),
    };
    Err(Invalid::Number { field, value: value.to_string(), rule })
}

fn disk_limits(settings: &CgroupSettings) -> Result<(), Invalid> {
    let CgroupSettings {
        device_weights, device_read_bps, device_write_bps, device_read_iops, device_write_iops, ..
    } = settings;
    for limits in [device_weights, device_read_bps, device_write_bps, device_read_iops, device_write_iops] {
        at_most("disks with a limit", limits.len(), DISKS_MAX)?;
        if let Some(path) = limits.keys().find(|it| !it.starts_with("/dev/") || it.len() > 255 || it.contains('\0')) {
            return refuse("a disk with a limit", path, "give the path of its device, as in /dev/sda");
        }
    }
    match device_weights.values().find(|weight| !(10..=1_000).contains(*weight)) {
        Some(weight) => Err(Invalid::Number {
            field: "the weight for a disk",
            value: weight.to_string(),
            rule: "between 10 and 1000",
        }),
        None => Ok(()),
    }
}

fn log_driver(driver: &LogDriver) -> Result<(), Invalid> {
    const COMMON: &str = "mode max-buffer-size tag labels labels-regex env env-regex";
    let (known, rule) = match driver.name.as_str() {
        // Each node has its own default driver.
        "" => (
            "max-size max-file compress syslog-address syslog-facility syslog-format",
            "no log driver has this option; common ones are max-size, max-file, labels and env",
        ),
        "json-file" | "local" => {
            ("max-size max-file compress", "this driver has the options max-size, max-file, tag, labels and env")
        }
        "syslog" => (
            "syslog-address syslog-facility syslog-format",
            "this driver has the options syslog-address, syslog-facility, syslog-format, mode, tag, labels and env",
        ),
        "journald" => (COMMON, "this driver has the options mode, tag, labels and env"),
        "none" => return Ok(()),
        name => return refuse("the log driver", name, "write json-file, local, syslog, journald or none"),
    };
    driver.options.iter().try_for_each(|(key, value)| log_option(key, value))?;
    match driver.options.keys().find(|key| !known.split(' ').chain(COMMON.split(' ')).any(|known| known == *key)) {
        Some(key) => refuse("a log option", key, rule),
        None => Ok(()),
    }
}

fn log_option(key: &str, value: &str) -> Result<(), Invalid> {
    let is_one_of = |known: &str| value.is_empty() || known.split(' ').any(|known| known == value);
    let (is_valid, rule) = match key {
        "max-size" => (is_log_size(value), "give a size, as in 10m"),
        "max-file" => (value.parse::<u32>().is_ok_and(|files| files > 0), "give a number above 0"),
        "mode" => (is_one_of("blocking non-blocking"), "write blocking or non-blocking"),
        "max-buffer-size" => (value.is_empty() || size::parse(value).is_some(), "give a size, as in 4m"),
        "syslog-format" => (is_one_of("rfc3164 rfc5424 rfc5424micro"), "write rfc3164, rfc5424 or rfc5424micro"),
        "syslog-address" => (
            value.is_empty() || ["udp://", "tcp://", "unix:///", "unixgram:///"].iter().any(|it| value.starts_with(it)),
            "write udp://HOST:PORT, tcp://HOST:PORT or unix:///PATH; for TLS, use a relay such as rsyslog",
        ),
        _ => return Ok(()),
    };
    if is_valid { Ok(()) } else { refuse("a log option", &format!("{key}={value}"), rule) }
}

fn hook(hook: &Hook) -> Result<(), Invalid> {
    if hook.command.first().is_none_or(String::is_empty) {
        return Err(Invalid::Empty { what: "command in a hook" });
    }
    let mut texts = hook.command.iter().chain(&hook.env).chain([&hook.user, &hook.dir]);
    texts.try_for_each(|text| no_zero("a hook", text))?;
    if !hook.dir.is_empty() && !hook.dir.starts_with('/') {
        return refuse("the working directory of a hook", &hook.dir, "it must be an absolute path, as in /srv");
    }
    user(&hook.user)
}

#[cfg(test)]
mod tests {
    use skep_proto::model::NetworkAttachment;

    use super::*;

    type Edit = fn(&mut ContainerSpec);

    fn with(edit: Edit) -> Result<(), Invalid> {
        let mut task = TaskSpec::default();
        edit(&mut task.container);
        options(&task)
    }

    #[test]
    fn common_options_are_accepted() {
        let usual: Edit = |spec| {
            spec.sysctls = [("net.core.somaxconn".into(), "1".into()), ("kernel.shmmax".into(), "1".into())].into();
            spec.ulimits = vec![Ulimit { name: "memlock".into(), soft: 5, hard: -1 }];
            spec.privileges.device_rules = vec!["c 10:* rw".into()];
            spec.privileges.apparmor = "strict".into();
            spec.cgroup = CgroupSettings { cpuset_cpus: "0-2,5".into(), memory_swap_bytes: -1, ..Default::default() };
            spec.log_driver.options = [("max-size".into(), "1.5 MiB".into())].into();
        };
        assert_eq!(with(usual), Ok(()));
    }

    #[test]
    fn cpu_quota_and_disk_limits_are_validated() {
        let usual: Edit = |spec| {
            (spec.cgroup.cpu_quota_us, spec.cgroup.cpu_period_us) = (5_000, 20_000);
            spec.cgroup.device_weights = [("/dev/sda".into(), 10)].into();
        };
        assert_eq!(with(usual), Ok(()));
        let cases: [(Edit, &str); 4] = [
            (|spec| spec.cgroup.cpu_quota_us = 999, "CPU quota"),
            (|spec| spec.cgroup.cpu_period_us = 1_000_001, "CPU period"),
            (|spec| spec.cgroup.device_weights = [("/dev/sda".into(), 9)].into(), "weight for a disk"),
            (|spec| spec.cgroup.device_write_iops = [("sda".into(), 9)].into(), "/dev/sda"),
        ];
        for (edit, reason) in cases {
            let error = with(edit).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        let quota = CgroupSettings { cpu_quota_us: 5_000, ..Default::default() };
        assert!(cpu_quota(&quota, 1).unwrap_err().to_string().contains("limit in CPUs"));
    }

    #[test]
    fn invalid_container_options_are_refused() {
        let cases: [(Edit, &str); 21] = [
            (|spec| spec.sysctls = [("vm.max_map_count".into(), "1".into())].into(), "set it on the nodes"),
            (|spec| spec.ulimits = vec![Ulimit { name: "nofile".into(), soft: -1, hard: 5 }], "soft limit"),
            (|spec| spec.ulimits = vec![Ulimit { name: "files".into(), soft: 1, hard: 1 }], "no such limit"),
            (|spec| spec.dns_search = vec!["a\nnameserver 10.0.0.1".into()], "one word"),
            (|spec| spec.privileges.selinux_options = vec!["kind:a".into()], "SELinux"),
            (|spec| spec.privileges.apparmor = "strict\0".into(), "AppArmor"),
            (|spec| spec.privileges.seccomp = "profile.json".into(), "JSON"),
            (|spec| spec.privileges.device_rules = vec!["c 10 rwm".into()], "device rule"),
            (|spec| spec.cgroup.memory_swap_bytes = 1 << 30, "memory limit"),
            (|spec| spec.log_driver.name = "fluentd".into(), "log driver"),
            (|spec| spec.log_driver.options = [("colour".into(), String::new())].into(), "log option"),
            (|spec| spec.log_driver.options = [("max-size".into(), "x".into())].into(), "as in 10m"),
            (|spec| spec.log_driver.options = [("max-size".into(), "10Mi".into())].into(), "as in 10m"),
            (|spec| spec.log_driver.options = [("max-size".into(), "1e3".into())].into(), "as in 10m"),
            (|spec| spec.log_driver.options = [("max-size".into(), "0.5".into())].into(), "as in 10m"),
            (|spec| spec.log_driver.options = [("max-size".into(), "0k".into())].into(), "as in 10m"),
            (|spec| spec.log_driver.options = [("max-file".into(), "0".into())].into(), "above 0"),
            (|spec| spec.log_driver.options = [("mode".into(), "fast".into())].into(), "non-blocking"),
            (|spec| spec.log_driver.options = [("max-buffer-size".into(), "x".into())].into(), "as in 4m"),
            (|spec| spec.log_driver.options = [("syslog-address".into(), "tcp+tls://a".into())].into(), "for TLS"),
            (|spec| spec.pre_stop = vec![Hook::default()], "empty command"),
        ];
        for (edit, reason) in cases {
            let error = with(edit).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn shared_namespace_settings_are_validated() {
        let check = |network: &str, edit: Edit| {
            let networks = vec![NetworkAttachment { network: network.into(), ..Default::default() }];
            let mut task = TaskSpec { networks, ..TaskSpec::default() };
            edit(&mut task.container);
            options(&task).map_err(|error| error.to_string())
        };
        assert_eq!(check("container:vpn", |spec| spec.privileges.pid_container = "db.1".into()), Ok(()));
        let both: Edit = |spec| (spec.privileges.host_pid, spec.privileges.pid_container) = (true, "db".into());
        let cases = [
            (check("container:", |_| ()), "2 to 255"),
            (check("container:vpn", |spec| spec.hostname = "web".into()), "omit them"),
            (check("none", |spec| spec.privileges.ipc_container = "a b".into()), "2 to 255"),
            (check("none", both), "namespace of the node"),
        ];
        for (result, reason) in cases {
            assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "{result:?} lacks {reason:?}");
        }
    }

    #[test]
    fn soft_memory_limit_must_not_exceed_the_memory_limit() {
        let settings = CgroupSettings { memory_reservation_bytes: 9, ..Default::default() };
        assert_eq!([0, 8, 9].map(|limit| cgroup(&settings, limit).is_ok()), [true, false, true]);
    }
}
