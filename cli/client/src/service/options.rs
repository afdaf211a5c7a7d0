//! The container flags that `service create` and `service update` share. If the user omits a flag,
//! its value in the spec does not change. The flags for lists are in
//! [`option_lists`](super::option_lists).

use std::time::Duration;

use clap::{Args, ValueEnum};
use skep_proto::model::container::{CONTAINER_PREFIX, Privileges, UNCONFINED};
use skep_proto::model::{API_SOCKET_LABEL, ContainerSpec, HealthCheck, HealthTest, Hook};

use crate::flags::disks::DiskFlags;
use crate::flags::health::HealthFlags;
use crate::flags::labels::labels;
use crate::flags::limits::parse_swap;
use crate::flags::values::set;
use crate::flags::words::words;
use crate::format::units::parse_size;

/// Flags for the program of a container, and for its health check, logging and isolation.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct ContainerOptionFlags {
    /// Run an init inside each container that forwards signals and reaps processes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    init: Option<bool>,
    /// Allocate a pseudo-TTY
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    tty: Option<bool>,
    /// Keep STDIN open, so that `skep attach` can write to it
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    interactive: Option<bool>,
    /// Give the tasks a read-only socket for the swarm's API, on any node
    #[arg(long, value_name = "PATH|none")]
    api_socket: Option<String>,
    /// Container NIS domain name
    #[arg(long, value_name = "NAME")]
    domainname: Option<String>,
    /// Size of /dev/shm
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    shm_size: Option<u64>,
    /// Tune the node's OOM preferences (-1000 to 1000)
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    oom_score_adj: Option<i32>,
    /// Logging driver: json-file, local, syslog, journald or none
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// Logging driver options; they replace all earlier options
    #[arg(long, value_name = "KEY=VALUE")]
    log_opt: Vec<String>,
    /// Command that runs in each container after its start; the task fails if it fails ("": none)
    #[arg(long, value_name = "COMMAND")]
    post_start: Vec<String>,
    /// Command that runs in each container before the stop signal ("": none)
    #[arg(long, value_name = "COMMAND")]
    pre_stop: Vec<String>,
    #[command(flatten)]
    health: HealthFlags,
    #[command(flatten)]
    privileges: PrivilegeFlags,
    #[command(flatten)]
    cgroup: CgroupFlags,
}

#[derive(Args, Clone, Debug, Default)]
struct PrivilegeFlags {
    /// Give extended privileges to the containers
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    privileged: Option<bool>,
    /// Security options: no-new-privileges[=false], seccomp=unconfined|builtin|FILE, apparmor=PROFILE|unconfined, label=disable|default|PART:NAME
    #[arg(long, value_name = "OPTION", value_parser = parse_security_option)]
    security_opt: Vec<SecurityOption>,
    /// PID namespace to use: private, host, or container:NAME for a container on the task's node
    #[arg(long, value_name = "MODE", value_parser = parse_namespace)]
    pid: Option<NamespaceChoice>,
    /// IPC namespace to use: private, host, or container:NAME for a container on the task's node
    #[arg(long, value_name = "MODE", value_parser = parse_namespace)]
    ipc: Option<NamespaceChoice>,
    /// UTS namespace to use
    #[arg(long, value_enum, value_name = "MODE")]
    uts: Option<NamespaceArg>,
    /// Cgroup namespace to use
    #[arg(long, value_enum, value_name = "MODE")]
    cgroupns: Option<NamespaceArg>,
}

#[derive(Args, Clone, Debug, Default)]
struct CgroupFlags {
    /// CPU shares (relative weight)
    #[arg(long, value_name = "NUMBER")]
    cpu_shares: Option<u64>,
    /// CPUs in which to allow execution (0-3, 0,1)
    #[arg(long, value_name = "CPUS")]
    cpuset_cpus: Option<String>,
    /// MEMs in which to allow execution (0-3, 0,1)
    #[arg(long, value_name = "NODES")]
    cpuset_mems: Option<String>,
    /// Memory soft limit; unlike --reserve-memory, it does not affect placement (0: none)
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    memory_reservation: Option<u64>,
    /// Limit for memory plus swap: '-1' to enable unlimited swap
    #[arg(long, value_name = "BYTES", value_parser = parse_swap, allow_negative_numbers = true)]
    memory_swap: Option<i64>,
    /// Tune memory swappiness (0 to 100, or -1 for the node's value)
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true, value_parser = clap::value_parser!(i32).range(-1..=100))]
    memory_swappiness: Option<i32>,
    /// Block IO (relative weight), between 10 and 1000, or 0 to disable
    #[arg(long, value_name = "NUMBER")]
    blkio_weight: Option<u16>,
    /// CPU time that each container can use in each period (0: no limit)
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_quota: Option<u64>,
    /// Length of the period for --cpu-quota (0: 100000)
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_period: Option<u64>,
    #[command(flatten)]
    disks: DiskFlags,
    /// Suspend a container at its memory limit instead of killing a process
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    oom_kill_disable: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum NamespaceArg {
    Private,
    Host,
}

/// A value of `--pid` or `--ipc`. The default value is a private namespace.
#[derive(Clone, Debug, Default)]
struct NamespaceChoice {
    is_host: bool,
    container: String,
}

fn parse_namespace(text: &str) -> Result<NamespaceChoice, String> {
    match (text, text.strip_prefix(CONTAINER_PREFIX)) {
        ("private", _) => Ok(NamespaceChoice::default()),
        ("host", _) => Ok(NamespaceChoice { is_host: true, container: String::new() }),
        (_, Some(name)) if !name.is_empty() => Ok(NamespaceChoice { is_host: false, container: name.to_owned() }),
        _ => Err("the mode must be private, host or container:NAME".to_owned()),
    }
}

#[derive(Clone, Debug)]
enum SecurityOption {
    NoNewPrivileges(bool),
    Seccomp(String),
    AppArmor(String),
    Selinux(String),
}

/// Parses a value of `--security-opt`. If the value is the path of a seccomp profile, reads this
/// file.
fn parse_security_option(text: &str) -> Result<SecurityOption, String> {
    Ok(match text.split_once(['=', ':']).unwrap_or((text, "true")) {
        ("no-new-privileges", value @ ("true" | "false")) => SecurityOption::NoNewPrivileges(value == "true"),
        ("seccomp", "builtin") => SecurityOption::Seccomp(String::new()),
        ("seccomp", UNCONFINED) => SecurityOption::Seccomp(UNCONFINED.to_owned()),
        ("seccomp", path) => SecurityOption::Seccomp(
            skep_common::text::read(path).map_err(|error| format!("cannot read {path}: {error}"))?,
        ),
        ("apparmor", profile) => SecurityOption::AppArmor(profile.to_owned()),
        ("label", option) => SecurityOption::Selinux(option.to_owned()),
        _ => {
            return Err(
                "the option must be no-new-privileges, seccomp=PROFILE, apparmor=PROFILE or label=OPTION".to_owned()
            );
        }
    })
}

impl ContainerOptionFlags {
    /// Writes the values of the given flags into the spec.
    pub(super) fn apply(&self, spec: &mut ContainerSpec) -> anyhow::Result<()> {
        set(&mut spec.init, self.init);
        set(&mut spec.tty, self.tty);
        set(&mut spec.open_stdin, self.interactive);
        set(&mut spec.domainname, self.domainname.clone());
        set(&mut spec.shm_bytes, self.shm_size);
        set(&mut spec.oom_score_adj, self.oom_score_adj);
        match self.api_socket.as_deref() {
            Some("none") => drop(spec.labels.remove(API_SOCKET_LABEL)),
            Some(path) => drop(spec.labels.insert(API_SOCKET_LABEL.to_owned(), path.to_owned())),
            None => {}
        }
        if self.log_driver.is_some() || !self.log_opt.is_empty() {
            set(&mut spec.log_driver.name, self.log_driver.clone());
            spec.log_driver.options = labels(&self.log_opt)?;
        }
        set(&mut spec.post_start, hooks(&self.post_start)?);
        set(&mut spec.pre_stop, hooks(&self.pre_stop)?);
        self.privileges.apply(&mut spec.privileges);
        self.cgroup.apply(spec);
        self.apply_health(&mut spec.health)
    }

    fn apply_health(&self, health: &mut HealthCheck) -> anyhow::Result<()> {
        let given = &self.health;
        if !given.is_given()? {
            return Ok(());
        }
        match &given.health_cmd {
            Some(line) => health.test = HealthTest::Shell(line.clone()),
            None if given.no_healthcheck => *health = HealthCheck { test: HealthTest::None, ..HealthCheck::default() },
            // As in Docker, any health flag except `--no-healthcheck` re-enables a disabled check.
            None if health.test == HealthTest::None => health.test = HealthTest::Inherit,
            None => {}
        }
        // The spec stores milliseconds, and zero means the default. Round up, so that a time below
        // one millisecond does not become zero.
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let span = |time: Option<Duration>| time.map(|time| Duration::from_millis(nanos(time).div_ceil(1_000_000)));
        set(&mut health.interval, span(given.health_interval));
        set(&mut health.timeout, span(given.health_timeout));
        set(&mut health.start_period, span(given.health_start_period));
        set(&mut health.start_interval, span(given.health_start_interval));
        set(&mut health.retries, given.health_retries);
        Ok(())
    }
}

/// Parses the command lines of `--post-start` or `--pre-stop`. Returns `None` if the user did not
/// give the flag.
fn hooks(lines: &[String]) -> anyhow::Result<Option<Vec<Hook>>> {
    let hook = |line: &String| Ok(Hook { command: words(line)?, ..Hook::default() });
    let hooks = lines.iter().filter(|line| !line.is_empty()).map(hook).collect::<anyhow::Result<_>>()?;
    Ok((!lines.is_empty()).then_some(hooks))
}

impl PrivilegeFlags {
    fn apply(&self, privileges: &mut Privileges) {
        let is_host = |mode: Option<NamespaceArg>| mode.map(|mode| mode == NamespaceArg::Host);
        set(&mut privileges.privileged, self.privileged);
        if let Some(pid) = self.pid.clone() {
            (privileges.host_pid, privileges.pid_container) = (pid.is_host, pid.container);
        }
        if let Some(ipc) = self.ipc.clone() {
            (privileges.host_ipc, privileges.ipc_container) = (ipc.is_host, ipc.container);
        }
        set(&mut privileges.host_uts, is_host(self.uts));
        set(&mut privileges.host_cgroup, is_host(self.cgroupns));
        for option in self.security_opt.iter().cloned() {
            match option {
                SecurityOption::NoNewPrivileges(value) => privileges.no_new_privileges = value,
                SecurityOption::Seccomp(profile) => privileges.seccomp = profile,
                SecurityOption::AppArmor(profile) => privileges.apparmor = profile,
                SecurityOption::Selinux(option) => set_selinux_option(privileges, option),
            }
        }
    }
}

/// Applies a value of `--security-opt label=`. The value replaces an earlier value for the same
/// label part, such as `type` or `level`.
fn set_selinux_option(privileges: &mut Privileges, option: String) {
    privileges.selinux_disabled = option == "disable";
    if matches!(option.as_str(), "disable" | "default") {
        privileges.selinux_options.clear();
        return;
    }
    privileges.selinux_options.retain(|old| old.split(':').next() != option.split(':').next());
    privileges.selinux_options.push(option);
}

impl CgroupFlags {
    fn apply(&self, spec: &mut ContainerSpec) {
        let cgroup = &mut spec.cgroup;
        set(&mut cgroup.cpu_shares, self.cpu_shares);
        set(&mut cgroup.cpuset_cpus, self.cpuset_cpus.clone());
        set(&mut cgroup.cpuset_mems, self.cpuset_mems.clone());
        set(&mut cgroup.memory_reservation_bytes, self.memory_reservation);
        set(&mut cgroup.memory_swap_bytes, self.memory_swap);
        set(&mut cgroup.memory_swappiness, self.memory_swappiness.map(|value| value.try_into().ok()));
        set(&mut cgroup.blkio_weight, self.blkio_weight);
        set(&mut cgroup.oom_kill_disable, self.oom_kill_disable);
        set(&mut cgroup.cpu_quota_us, self.cpu_quota);
        set(&mut cgroup.cpu_period_us, self.cpu_period);
        for (limits, given) in [
            (&mut cgroup.device_weights, &self.disks.blkio_weight_device),
            (&mut cgroup.device_read_bps, &self.disks.device_read_bps),
            (&mut cgroup.device_write_bps, &self.disks.device_write_bps),
            (&mut cgroup.device_read_iops, &self.disks.device_read_iops),
            (&mut cgroup.device_write_iops, &self.disks.device_write_iops),
        ] {
            limits.extend(given.iter().cloned());
            limits.retain(|_, value| *value > 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: ContainerOptionFlags,
    }

    fn apply(spec: &mut ContainerSpec, line: &str) {
        Line::parse_from(words(&format!("skep {line}")).unwrap()).flags.apply(spec).unwrap();
    }

    #[test]
    fn changing_one_container_option_leaves_the_others_unchanged() {
        let mut spec = ContainerSpec::default();
        apply(&mut spec, "--init --pid host --health-cmd 'curl x' --health-retries 2 --pre-stop 'sleep 1'");
        apply(&mut spec, "--memory-reservation 1k");
        apply(&mut spec, "--init=false --health-interval 2s --security-opt no-new-privileges");
        assert_eq!(spec.cgroup.memory_reservation_bytes, 1_024);
        assert_eq!((spec.init, spec.privileges.host_pid, spec.privileges.no_new_privileges), (false, true, true));
        let (test, interval) = (HealthTest::Shell("curl x".into()), Duration::from_secs(2));
        assert_eq!(spec.health, HealthCheck { test, interval, retries: 2, ..HealthCheck::default() });
        assert_eq!(spec.pre_stop[0].command, ["sleep", "1"]);
        apply(&mut spec, "--no-healthcheck --pre-stop ''");
        assert_eq!((&spec.health.test, spec.health.retries, spec.pre_stop.len()), (&HealthTest::None, 0, 0));
    }

    #[test]
    fn each_disk_limit_can_be_changed_separately() {
        let mut spec = ContainerSpec::default();
        apply(&mut spec, "--device-read-bps /dev/sda:1k --device-read-bps /dev/sdb:2k --cpu-quota 5000");
        apply(&mut spec, "--device-read-bps /dev/sda:0 --device-write-iops /dev/sda:7");
        assert_eq!(Vec::from_iter(spec.cgroup.device_read_bps), [("/dev/sdb".to_owned(), 2_048)]);
        assert_eq!((spec.cgroup.device_write_iops["/dev/sda"], spec.cgroup.cpu_quota_us), (7, 5_000));
    }

    #[test]
    fn old_log_options_are_removed_when_the_log_driver_changes() {
        let mut spec = ContainerSpec::default();
        apply(&mut spec, "--log-opt max-size=1m");
        assert_eq!(spec.log_driver.options["max-size"], "1m");
        apply(&mut spec, "--log-driver journald");
        assert!(spec.log_driver.options.is_empty());
    }

    #[test]
    fn pid_and_ipc_flags_replace_the_previous_namespace_mode() {
        let mut spec = ContainerSpec::default();
        apply(&mut spec, "--pid host --ipc container:db");
        apply(&mut spec, "--pid container:web --ipc private");
        assert_eq!(spec.privileges, Privileges { pid_container: "web".into(), ..Privileges::default() });
        assert!(parse_namespace("container:").is_err() && parse_namespace("db").is_err());
    }
}
