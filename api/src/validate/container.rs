//! Checks the settings of a container. Without this check, the user would see the error only after
//! the task was scheduled and its node refused the settings.

use std::net::IpAddr;
use std::time::Duration;

use skep_image_reference::{ImageReference, InvalidReference};
use skep_proto::model::ContainerSpec;
use skep_proto::model::template::{Piece, pieces};

use super::invalid::Invalid;
use super::labels;

/// Maximum id of a user or group. *Source:* Docker.
const UID_MAX: u32 = i32::MAX.cast_unsigned();
/// Maximum time between the stop signal and SIGKILL. A longer time is probably a typing error.
const STOP_GRACE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Highest signal number of Linux.
const SIGNAL_MAX: u32 = 64;

/// Names of the signals. *Source:* signal(7).
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
];

/// Names of the capabilities without the prefix `CAP_`. *Source:* capabilities(7).
const CAPABILITIES: &str = "AUDIT_CONTROL AUDIT_READ AUDIT_WRITE BLOCK_SUSPEND BPF CHECKPOINT_RESTORE CHOWN DAC_OVERRIDE \
    DAC_READ_SEARCH FOWNER FSETID IPC_LOCK IPC_OWNER KILL LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE MKNOD NET_ADMIN \
    NET_BIND_SERVICE NET_BROADCAST NET_RAW PERFMON SETFCAP SETGID SETPCAP SETUID SYSLOG SYS_ADMIN SYS_BOOT SYS_CHROOT \
    SYS_MODULE SYS_NICE SYS_PACCT SYS_PTRACE SYS_RAWIO SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG WAKE_ALARM ALL";

pub(super) fn container(spec: &ContainerSpec) -> Result<(), Invalid> {
    image(&spec.image)?;
    labels(spec.labels.keys())?;
    spec.env.iter().try_for_each(|text| env(text))?;
    let words = spec.command.iter().chain(&spec.args).map(|text| ("the command", text));
    let single = [("the working directory", &spec.dir), ("the user", &spec.user), ("the hostname", &spec.hostname)];
    words.chain(single).try_for_each(|(field, text)| no_zero(field, text))?;
    dir(&spec.dir)?;
    hostname(&spec.hostname)?;
    user(&spec.user)?;
    stop(spec)?;
    spec.cap_add.iter().chain(&spec.cap_drop).try_for_each(|name| capability(name))?;
    spec.hosts.iter().try_for_each(|line| host(line))?;
    spec.dns.iter().try_for_each(|text| name_server(text))
}

pub(super) fn image(text: &str) -> Result<(), Invalid> {
    ImageReference::parse(text).map(drop).or_else(|InvalidReference(rule)| refuse("an image", text, rule))
}

pub(super) fn refuse(field: &'static str, text: &str, rule: &'static str) -> Result<(), Invalid> {
    Err(Invalid::Text { field, text: text.to_owned(), rule })
}

pub(super) fn no_zero(field: &'static str, text: &str) -> Result<(), Invalid> {
    if text.contains('\0') { Err(Invalid::ZeroByte { field, text: text.to_owned() }) } else { Ok(()) }
}

fn env(text: &str) -> Result<(), Invalid> {
    let refuse = |rule| Err(Invalid::Env { text: text.to_owned(), rule });
    match text.split_once('=').map_or(text, |(name, _)| name) {
        "" => refuse("it needs a name before '='"),
        _ if text.contains('\0') => refuse("it contains a zero byte"),
        _ => Ok(pieces(text).map(drop)?),
    }
}

fn dir(text: &str) -> Result<(), Invalid> {
    let fine = text.is_empty() || text.starts_with('/');
    if fine { Ok(()) } else { refuse("the working directory", text, "it must be an absolute path, as in /srv") }
}

fn hostname(text: &str) -> Result<(), Invalid> {
    let is_clean = |text: &str| text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    let fine = pieces(text)?
        .iter()
        .all(|piece| matches!(piece, Piece::Value(_)) || matches!(piece, Piece::Text(text) if is_clean(text)));
    if fine { Ok(()) } else { refuse("the hostname", text, "use only letters, digits, '-', '.' and '_'") }
}

/// Checks the user and group of the program. A numeric id must be in the valid range. A name is not
/// checked, because only the image defines which names exist.
pub(super) fn user(text: &str) -> Result<(), Invalid> {
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let fits = |part: &str| part.parse::<u32>().is_ok_and(|number| number <= UID_MAX);
    if text.matches(':').count() > 1 {
        return refuse("the user", text, "write USER or USER:GROUP");
    }
    let fine = text.split(':').all(|part| !is_number(part) || fits(part));
    if fine { Ok(()) } else { refuse("the user", text, "numbers of users and groups go from 0 to 2147483647") }
}

fn stop(spec: &ContainerSpec) -> Result<(), Invalid> {
    if !spec.stop_signal.is_empty() && !is_signal(&spec.stop_signal) {
        let rule = "give a name such as SIGTERM or TERM, or a number from 1 to 64";
        return refuse("the stop signal", &spec.stop_signal, rule);
    }
    if spec.stop_grace > STOP_GRACE_MAX {
        let value = format!("{} s", spec.stop_grace.as_secs());
        return Err(Invalid::Number { field: "the stop grace period", value, rule: "24h at most" });
    }
    Ok(())
}

pub(super) fn is_signal(text: &str) -> bool {
    if let Ok(number) = text.parse::<u32>() {
        return (1..=SIGNAL_MAX).contains(&number);
    }
    let upper = text.to_ascii_uppercase();
    let bare = upper.strip_prefix("SIG").unwrap_or(&upper);
    // A real-time signal is written with an offset, as in RTMIN+3. There are 31 such signals. The
    // node converts the name to a number.
    let offset = |rest: &str, sign| rest.is_empty() || rest.strip_prefix(sign).is_some_and(is_real_time_offset);
    SIGNALS.contains(&bare)
        || bare.strip_prefix("RTMIN").is_some_and(|rest| offset(rest, '+'))
        || bare.strip_prefix("RTMAX").is_some_and(|rest| offset(rest, '-'))
}

fn is_real_time_offset(digits: &str) -> bool {
    digits.parse::<u32>().is_ok_and(|offset| offset <= 30)
}

fn capability(name: &str) -> Result<(), Invalid> {
    let upper = name.to_ascii_uppercase();
    let bare = upper.strip_prefix("CAP_").unwrap_or(&upper);
    let known = CAPABILITIES.split_whitespace().any(|known| known == bare);
    if known { Ok(()) } else { refuse("a capability", name, "give a name such as NET_ADMIN or CAP_NET_ADMIN, or ALL") }
}

/// Checks an entry for `/etc/hosts`, which must be a single line. The address `host-gateway` means
/// the node of the task.
fn host(line: &str) -> Result<(), Invalid> {
    let mut words = line.split([' ', '\t']).filter(|word| !word.is_empty()).peekable();
    let has_address = words.next().is_some_and(|ip| ip == "host-gateway" || ip.parse::<IpAddr>().is_ok());
    let is_name = |name: &str| !name.contains(|c: char| c.is_whitespace() || c == '#');
    let fine = has_address && words.peek().is_some() && words.all(is_name);
    if fine { Ok(()) } else { refuse("a host entry", line, "it is an IP address and its names, on one line") }
}

fn name_server(text: &str) -> Result<(), Invalid> {
    if text.parse::<IpAddr>().is_ok() { Ok(()) } else { refuse("a name server", text, "give its IP address") }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn with(change: impl FnOnce(&mut ContainerSpec)) -> Result<(), Invalid> {
        let mut spec = ContainerSpec { image: "web:1".into(), ..ContainerSpec::default() };
        change(&mut spec);
        container(&spec)
    }

    #[test]
    fn environment_variable_without_a_name_is_refused() {
        let check = |text: &str| with(|spec| spec.env = vec![text.into()]);
        assert_eq!(check("A=b"), Ok(()));
        assert_eq!(check("A"), Ok(()));
        assert!(check("=b").is_err());
        assert!(check("").is_err());
        assert!(check("A=\0").is_err());
    }

    #[test]
    fn unknown_placeholders_in_environment_variables_are_refused() {
        let check = |text: &str| with(|spec| spec.env = vec![text.into()]);
        for good in [
            "A={{.Task.Slot}}-{{ .Node.Hostname }}",
            "A={{.Service.Labels.tier}}",
            "A={{index .Service.Labels \"a.b\"}}",
            "A=x}}y",
        ] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in ["A={{.Task.Colour}}", "A={{.Task.Slot", "A={{}}"] {
            assert!(matches!(check(bad), Err(Invalid::Template(_))), "{bad}");
        }
    }

    #[test]
    fn invalid_hostnames_are_refused() {
        let check = |text: &str| with(|spec| spec.hostname = text.into());
        for good in ["", "web-1.example", "{{.Service.Name}}-{{.Task.Slot}}", "{{\"a\"}}"] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in ["bad host", "a/b", "{{.Task.Slot}} x", "{{\"{{\"}}"] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn invalid_users_are_refused() {
        let check = |text: &str| with(|spec| spec.user = text.into());
        for good in ["", "app", "1000:100", "2147483647", "app:audio"] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in ["2147483648", "0:4294967296", "99999999999999999999", "a:b:c"] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn working_directory_must_be_absolute() {
        assert_eq!(with(|spec| spec.dir = "/srv".into()), Ok(()));
        assert!(with(|spec| spec.dir = "srv".into()).is_err());
    }

    #[test]
    fn stop_signal_can_be_a_name_or_a_number() {
        let check = |text: &str| with(|spec| spec.stop_signal = text.into());
        for good in ["", "TERM", "sigint", "9", "SIGRTMIN+3", "RTMAX", "RTMAX-1"] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in ["FOO", "0", "65", "-3", "RTMIN+99", "RTMIN3", "SIG"] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn stop_grace_period_is_at_most_one_day() {
        assert_eq!(with(|spec| spec.stop_grace = STOP_GRACE_MAX), Ok(()));
        assert!(with(|spec| spec.stop_grace = STOP_GRACE_MAX + Duration::from_secs(1)).is_err());
    }

    #[test]
    fn capabilities_are_accepted_in_lowercase_and_without_the_cap_prefix() {
        let check = |text: &str| with(|spec| spec.cap_drop = vec![text.into()]);
        for good in ["CAP_NET_ADMIN", "net_admin", "ALL", "BPF"] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in ["CAP_FOO", "", "NET ADMIN"] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn host_entry_with_several_lines_is_refused() {
        let check = |text: &str| with(|spec| spec.hosts = vec![text.into()]);
        for good in ["10.0.0.1 db", "10.0.0.1 db alias", " ::1\tdb  alias "] {
            assert_eq!(check(good), Ok(()));
        }
        for bad in ["db", "10.0.0.1", "10.0.0.1 a\n10.0.0.2 b", "x db", "10.0.0.1 a#b"] {
            assert!(check(bad).is_err(), "{bad}");
        }
        assert!(with(|spec| spec.dns = vec!["dns.example".into()]).is_err());
    }

    proptest! {
        #[test]
        fn validation_of_container_settings_never_panics(text in ".{0,60}") {
            let _ = (user(&text), hostname(&text), is_signal(&text), capability(&text), host(&text), dir(&text));
        }
    }
}
