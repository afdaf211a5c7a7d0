//! Parses the values of `--device`, `--ulimit` and `--memory-swap`. Containers and services share
//! these flags.

use skep_wire::bodies::{DeviceMapping, Ulimit};

use crate::error::usage;
use crate::format::error::FormatError;
use crate::format::units::parse_size;

/// Parses a value of `--device`.
pub(crate) fn device(text: &str) -> anyhow::Result<DeviceMapping> {
    let parts: Vec<&str> = text.split(':').collect();
    let is_mode = |mode: &str| !mode.is_empty() && mode.chars().all(|letter| "rwm".contains(letter));
    let (host, inside, mode) = match parts[..] {
        [host] => (host, host, "rwm"),
        [host, mode] if is_mode(mode) => (host, host, mode),
        [host, inside] => (host, inside, "rwm"),
        [host, inside, mode] if is_mode(mode) => (host, inside, mode),
        _ => ("", "", ""),
    };
    if !host.starts_with('/') || !inside.starts_with('/') {
        return Err(usage(format!("failed to use {text:?} as a device: write /dev/NAME or /dev/NAME:/dev/OTHER:rwm")));
    }
    let [path_on_host, path_in_container, cgroup_permissions] = [host, inside, mode].map(str::to_owned);
    Ok(DeviceMapping { path_on_host, path_in_container, cgroup_permissions })
}

/// Parses a value of `--ulimit`.
pub(crate) fn ulimit(text: &str) -> anyhow::Result<Ulimit> {
    let read = || {
        let (name, limits) = text.split_once('=')?;
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        let limits = (soft.parse().ok()?, hard.parse().ok()?);
        let (soft, hard): (i64, i64) = limits;
        let is_valid = !name.is_empty() && (hard == -1 || (soft != -1 && soft <= hard));
        is_valid.then(|| Ulimit { name: name.to_owned(), hard, soft })
    };
    read().ok_or_else(|| {
        usage(format!(
            "failed to use {text:?} as a ulimit: write NAME=SOFT:HARD, as in nofile=1024:2048, with SOFT not above HARD"
        ))
    })
}

/// Parses a size, or -1 for no limit.
pub(crate) fn parse_swap(text: &str) -> Result<i64, FormatError> {
    if text == "-1" {
        return Ok(-1);
    }
    parse_size(text).map(signed)
}

/// Converts an amount to the signed type of the API. A size always fits, because `parse_size`
/// accepts at most 63 bits.
pub(crate) fn signed(amount: u64) -> i64 {
    i64::try_from(amount).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_flag_has_the_same_format_as_in_docker() {
        let read =
            |text| device(text).map(|it| [it.path_on_host, it.path_in_container, it.cgroup_permissions].join(" "));
        assert_eq!(read("/dev/fuse").unwrap(), "/dev/fuse /dev/fuse rwm");
        assert_eq!(read("/dev/sda:r").unwrap(), "/dev/sda /dev/sda r");
        assert_eq!(read("/dev/sda:/dev/x:rw").unwrap(), "/dev/sda /dev/x rw");
        for text in ["", "fuse", "/dev/sda:/dev/x:q", "/a:/b:r:w"] {
            assert!(read(text).is_err(), "{text}");
        }
    }

    #[test]
    fn soft_limit_must_not_exceed_the_hard_limit() {
        assert_eq!(ulimit("nofile=100").unwrap(), Ulimit { name: "nofile".into(), hard: 100, soft: 100 });
        assert_eq!(ulimit("core=0:-1").unwrap(), Ulimit { name: "core".into(), hard: -1, soft: 0 });
        for text in ["nofile", "=1", "nofile=2:1", "nofile=-1:5", "nofile=x"] {
            assert!(ulimit(text).is_err(), "{text}");
        }
    }

    #[test]
    fn swap_can_be_unlimited() {
        assert_eq!((parse_swap("-1"), parse_swap("1k")), (Ok(-1), Ok(1024)));
        assert!(parse_swap("-2").is_err());
    }
}
