//! The settings that Skep keeps in the labels of a service.
//!
//! Labels pass through Docker's API and through Compose files, so they are the stored form. Code reads them only
//! through [`ServiceSettings`]. An invalid value is from an earlier version or from another client, and counts as none.

use std::collections::BTreeMap;
use std::time::Duration;

use super::ServiceSpec;
use super::backup_policy::{BackupPolicy, POLICY_LABEL, PROJECT_DATA_LABEL, policy_label};
use super::cache::{CACHE_LABEL, cache_label};
use super::exposure::OPEN_PORTS_LABEL;
use super::stack::{
    IMAGE_LABEL, PRE_START_LABEL, PULL_POLICY_LABEL, RECOVER_LABEL, SLEEP_LABEL, parse_recover_after, parse_sleep,
    stack_of,
};

/// The label of a service whose replicas share their volumes from the start. Only `skep stack deploy` sets it.
pub const ONE_COPY_LABEL: &str = "skep.one-copy";

/// The label of each service that a follower has deployed as a preview. A rollback restores it with the spec.
pub const PREVIEW_LABEL: &str = "skep.stack.preview-of";

/// The label with the digest that a database has kept, although its tag has a newer image.
pub const KEPT_IMAGE_LABEL: &str = "skep.stack.kept-image";

/// A typed view of the labels of a service.
#[derive(Clone, Copy, Debug)]
pub struct ServiceSettings<'a>(&'a BTreeMap<String, String>);

/// A time that a user may write into a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeSetting<'a> {
    /// The service lacks the label.
    Absent,
    /// The label turns the feature off.
    Never,
    /// The label has this time.
    After(Duration),
    /// The label has this text, which has no effect.
    Invalid(&'a str),
}

impl TimeSetting<'_> {
    /// Returns the time, if the feature is on.
    #[must_use]
    pub fn time(self) -> Option<Duration> {
        if let Self::After(time) = self { Some(time) } else { None }
    }
}

impl ServiceSpec {
    /// Returns the settings in the labels of the service.
    #[must_use]
    pub fn settings(&self) -> ServiceSettings<'_> {
        ServiceSettings(&self.labels)
    }
}

impl<'a> ServiceSettings<'a> {
    /// Returns the view of the labels of a service, as a node or a client has them.
    #[must_use]
    pub fn of(labels: &'a BTreeMap<String, String>) -> Self {
        Self(labels)
    }

    fn text(self, label: &str) -> Option<&'a str> {
        self.0.get(label).map(String::as_str)
    }

    /// Returns the time without requests after which the service's stack may sleep.
    #[must_use]
    pub fn sleep(self) -> TimeSetting<'a> {
        let Some(text) = self.text(SLEEP_LABEL) else { return TimeSetting::Absent };
        match parse_sleep(text) {
            Some(Duration::ZERO) => TimeSetting::Never,
            Some(time) => TimeSetting::After(time),
            None => TimeSetting::Invalid(text),
        }
    }

    /// Returns the time after which the leader recovers the service's data from a lost node. It needs a stack.
    #[must_use]
    pub fn recovery(self) -> TimeSetting<'a> {
        let Some(text) = self.text(RECOVER_LABEL) else { return TimeSetting::Absent };
        match (parse_recover_after(text), stack_of(self.0)) {
            (Some(time), Some(_)) => TimeSetting::After(time),
            _ => TimeSetting::Invalid(text),
        }
    }

    /// Returns the time of [`Self::recovery`].
    #[must_use]
    pub fn recover_after(self) -> Option<Duration> {
        self.recovery().time()
    }

    /// Returns the backup policy of the mount at a path as it is written. The default is the empty text.
    #[must_use]
    pub fn policy_text(self, path: &str) -> &'a str {
        self.text(&policy_label(path)).or_else(|| self.text(POLICY_LABEL)).unwrap_or_default()
    }

    /// Returns the backup policy of the mount at a path.
    #[must_use]
    pub fn policy(self, path: &str) -> BackupPolicy {
        self.policy_text(path).parse().unwrap_or_default()
    }

    /// Returns whether the mount at a path has a backup policy of its own.
    #[must_use]
    pub fn has_own_policy(self, path: &str) -> bool {
        self.text(&policy_label(path)).is_some()
    }

    /// Returns the paths in the container whose host paths are inside the project's folder.
    pub fn project_data_paths(self) -> impl Iterator<Item = &'a str> {
        self.text(PROJECT_DATA_LABEL).into_iter().flat_map(|list| list.split(':'))
    }

    /// Returns whether the files that the service writes at a path have no value. The label of the path comes first.
    #[must_use]
    pub fn is_cache(self, path: &str) -> bool {
        self.text(&cache_label(path)).or_else(|| self.text(CACHE_LABEL)) == Some("true")
    }

    /// Returns whether the mount at a path is itself marked as a cache. Only this counts for a mount that is read.
    #[must_use]
    pub fn is_marked_cache(self, path: &str) -> bool {
        self.text(&cache_label(path)) == Some("true")
    }

    /// Returns whether none of the files that the service writes has a value.
    #[must_use]
    pub fn has_only_caches(self) -> bool {
        let mut of_paths = self.0.iter().filter(|(key, _)| key.starts_with(&cache_label("/")));
        self.text(CACHE_LABEL) == Some("true") && of_paths.all(|(_, value)| value == "true")
    }

    /// Returns whether the replicas stay with the one copy of their volumes.
    #[must_use]
    pub fn keeps_one_copy(self) -> bool {
        self.text(ONE_COPY_LABEL).is_some()
    }

    /// Returns the name of the service before whose start this job runs.
    #[must_use]
    pub fn pre_start_of(self) -> Option<&'a str> {
        self.text(PRE_START_LABEL)
    }

    /// Returns whether the service belongs to the preview of a branch.
    #[must_use]
    pub fn is_preview(self) -> bool {
        self.text(PREVIEW_LABEL).is_some()
    }

    /// Returns the digest in [`KEPT_IMAGE_LABEL`].
    #[must_use]
    pub fn kept_image(self) -> Option<&'a str> {
        self.0.get(KEPT_IMAGE_LABEL).map(String::as_str)
    }

    /// Returns the name of the image as the Compose file has it.
    #[must_use]
    pub fn written_image(self) -> Option<&'a str> {
        self.text(IMAGE_LABEL)
    }

    /// Returns whether each deploy follows the tag of the image, also for a known database.
    #[must_use]
    pub fn always_pulls(self) -> bool {
        self.text(PULL_POLICY_LABEL) == Some("always")
    }

    /// Returns the list of the ports that a user has opened, as it is written.
    #[must_use]
    pub fn open_ports(self) -> Option<&'a str> {
        self.text(OPEN_PORTS_LABEL)
    }
}

#[cfg(test)]
mod tests {
    use super::super::stack::NAMESPACE_LABEL;
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn time_in_a_label_has_one_of_four_meanings() {
        let minutes = |count: u64| TimeSetting::After(Duration::from_secs(count * 60));
        for (text, sleep, recovery) in [
            ("5m", minutes(5), minutes(5)),
            ("0s", TimeSetting::Never, TimeSetting::Invalid("0s")),
            ("soon", TimeSetting::Invalid("soon"), TimeSetting::Invalid("soon")),
        ] {
            let labels = labels(&[(NAMESPACE_LABEL, "shop"), (SLEEP_LABEL, text), (RECOVER_LABEL, text)]);
            let settings = ServiceSettings::of(&labels);
            assert_eq!((settings.sleep(), settings.recovery()), (sleep, recovery), "{text}");
        }
        let alone = labels(&[(RECOVER_LABEL, "5m")]);
        let settings = ServiceSettings::of(&alone);
        assert_eq!((settings.sleep(), settings.recover_after()), (TimeSetting::Absent, None));
    }

    #[test]
    fn label_of_a_path_outweighs_that_of_the_service() {
        let labels = labels(&[("skep.cache", "true"), ("skep.cache./db", "false"), ("skep.backup./db", "false")]);
        let settings = ServiceSettings::of(&labels);
        assert_eq!([settings.is_cache("/tmp"), settings.is_marked_cache("/tmp")], [true, false]);
        assert_eq!([settings.is_cache("/db"), settings.has_only_caches()], [false, false]);
        assert_eq!([settings.policy_text("/db"), settings.policy_text("/tmp")], ["false", ""]);
    }
}
