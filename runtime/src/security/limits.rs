//! Defines the resource limits that the kernel applies to each process of a container (`ulimit`).

use rustix::process::{Resource, Rlimit};
use serde::{Deserialize, Serialize};

use crate::container::Ulimit;

/// A limit for each process of a container. `None` means unlimited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessLimit {
    /// Name of the limit, for example `nofile`.
    pub name: String,
    /// The limit that the kernel enforces.
    pub soft: Option<u64>,
    /// The value up to which a process can raise its limit.
    pub hard: Option<u64>,
}

/// The default soft limit and hard limit.
type Defaults = (Option<u64>, Option<u64>);

const UNLIMITED: Defaults = (None, None);

const fn fixed(value: u64) -> Defaults {
    (Some(value), Some(value))
}

/// All limits with their defaults. Containers do not inherit the limits of the daemon, so that a
/// program behaves in the same way on all nodes. *Source:* the limits of Docker's containers on
/// current distributions. `sigpending` is the kernel's value for a machine with 16 GiB of memory.
const LIMITS: [(&str, Resource, Defaults); 16] = [
    ("as", Resource::As, UNLIMITED),
    ("core", Resource::Core, UNLIMITED),
    ("cpu", Resource::Cpu, UNLIMITED),
    ("data", Resource::Data, UNLIMITED),
    ("fsize", Resource::Fsize, UNLIMITED),
    ("locks", Resource::Locks, UNLIMITED),
    ("memlock", Resource::Memlock, fixed(8 << 20)),
    ("msgqueue", Resource::Msgqueue, fixed(819_200)),
    ("nice", Resource::Nice, fixed(0)),
    ("nofile", Resource::Nofile, fixed(1 << 20)),
    ("nproc", Resource::Nproc, UNLIMITED),
    ("rss", Resource::Rss, UNLIMITED),
    ("rtprio", Resource::Rtprio, fixed(0)),
    ("rttime", Resource::Rttime, UNLIMITED),
    ("sigpending", Resource::Sigpending, fixed(63_000)),
    ("stack", Resource::Stack, (Some(8 << 20), None)),
];

/// Returns the default limits of all containers.
pub fn defaults() -> impl Iterator<Item = (Resource, Rlimit)> {
    LIMITS.into_iter().map(|(_, resource, (current, maximum))| (resource, Rlimit { current, maximum }))
}

impl ProcessLimit {
    /// Checks and converts a limit that the user has requested for a container.
    ///
    /// # Errors
    /// If the limit is not valid. The error says why.
    pub fn new(ulimit: &Ulimit) -> Result<Self, &'static str> {
        if !LIMITS.iter().any(|(name, ..)| *name == ulimit.name) {
            return Err("the kernel has no such limit; use a name such as nofile");
        }
        let value = |number: i64| match number {
            -1 => Ok(None),
            number => u64::try_from(number).map(Some).map_err(|_| "only -1, which means unlimited, may be negative"),
        };
        let (soft, hard) = (value(ulimit.soft)?, value(ulimit.hard)?);
        if soft.unwrap_or(u64::MAX) > hard.unwrap_or(u64::MAX) {
            return Err("the soft limit is higher than the hard limit");
        }
        Ok(Self { name: ulimit.name.clone(), soft, hard })
    }

    /// Converts the limit to the kernel's form. Returns `None` if the name of the limit is unknown.
    #[must_use]
    pub fn for_kernel(&self) -> Option<(Resource, Rlimit)> {
        let (_, resource, _) = LIMITS.iter().find(|(name, ..)| *name == self.name)?;
        Some((*resource, Rlimit { current: self.soft, maximum: self.hard }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(name: &str, soft: i64, hard: i64) -> Result<ProcessLimit, &'static str> {
        ProcessLimit::new(&Ulimit { name: name.to_owned(), soft, hard })
    }

    #[test]
    fn ulimit_of_minus_one_means_unlimited() {
        let unlimited = limit("core", 0, -1).unwrap();
        assert_eq!((unlimited.soft, unlimited.hard), (Some(0), None));
        assert_eq!(unlimited.for_kernel().unwrap().1, Rlimit { current: Some(0), maximum: None });
    }

    #[test]
    fn invalid_ulimits_are_refused() {
        for (name, soft, hard) in
            [("nofile", 5, 4), ("nofile", -1, 4), ("nofile", -2, -1), ("NOFILE", 1, 1), ("", 1, 1)]
        {
            assert!(limit(name, soft, hard).is_err(), "{name} {soft} {hard}");
        }
    }
}
