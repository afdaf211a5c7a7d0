//! Says what a node can do. Nodes report only their version, so each capability names its first release.

use semver::Version;

/// Something that the nodes of early releases cannot do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// The node fills a volume with the files that a deploy has sent.
    SeedVolumes,
    /// The node brings changed files into such a volume.
    RenewVolumes,
    /// The edge reports the requests that keep a stack awake.
    ReportRequests,
    /// A safety snapshot does not make the snapshot of a user expire.
    SeparateSafetySnapshots,
    /// A single replica keeps a volume of its image beside its predecessor, and after its image has dropped it.
    KeepImageVolumes,
}

impl Capability {
    /// Returns whether a node with this `engine_version` has the capability. A release candidate has the
    /// capabilities of its release. A node without a valid version has all.
    #[must_use]
    pub fn is_in(self, engine_version: &str) -> bool {
        let first = match self {
            Self::SeedVolumes => (0, 2),
            Self::RenewVolumes | Self::ReportRequests | Self::SeparateSafetySnapshots => (0, 3),
            Self::KeepImageVolumes => (0, 4),
        };
        Version::parse(engine_version).ok().is_none_or(|version| (version.major, version.minor) >= first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_has_a_capability_from_its_first_release_on() {
        for (version, seeds, renews) in [
            ("0.1.0", false, false),
            ("0.2.0", true, false),
            ("0.2.11", true, false),
            ("0.3.0-rc.1", true, true),
            ("0.3.0", true, true),
            ("0.10.0", true, true),
            ("1.0.0", true, true),
            ("", true, true),
        ] {
            let found = [Capability::SeedVolumes, Capability::RenewVolumes].map(|it| it.is_in(version));
            assert_eq!(found, [seeds, renews], "{version}");
        }
    }
}
