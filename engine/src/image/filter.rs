//! Filters for the removal of images.

use std::collections::BTreeMap;

use skep_common::label::has_label;
use skep_image::Image;

/// Selects the images that `prune` is allowed to remove. An empty filter matches all images.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneFilter {
    /// If set, an image that was created after this time (in Unix seconds) does not match.
    pub until_s: Option<i64>,
    /// Only images with all these labels match. Each label is `KEY` or `KEY=VALUE`.
    pub labels: Vec<String>,
    /// Excludes the images that have all these labels. An empty list excludes nothing.
    pub without_labels: Vec<String>,
}

impl PruneFilter {
    /// Returns whether the image matches the filter. If `until_s` is set, an image without a
    /// creation time does not match.
    #[must_use]
    pub fn matches(&self, image: &Image) -> bool {
        let created_s = image.created_s();
        let labels = &image.config.labels;
        self.until_s.is_none_or(|until_s| created_s != 0 && created_s <= until_s)
            && has_labels(labels, &self.labels)
            && (self.without_labels.is_empty() || !has_labels(labels, &self.without_labels))
    }
}

/// Returns whether the labels match all filters. Each filter has Docker's format `KEY` or
/// `KEY=VALUE`.
#[must_use]
pub fn has_labels(labels: &BTreeMap<String, String>, filters: &[String]) -> bool {
    filters.iter().all(|filter| has_label(labels, filter))
}

#[cfg(test)]
mod tests {
    use skep_image::ImageConfig;

    use super::*;

    #[test]
    fn prune_filter_selects_only_matching_images() {
        let config =
            ImageConfig { labels: BTreeMap::from([("a".to_owned(), "1".to_owned())]), ..ImageConfig::default() };
        let image = Image { created: "1970-01-01T00:01:40Z".to_owned(), config, ..Image::default() };
        let labels = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect::<Vec<_>>();
        let filter = |until_s, with: &[&str], without: &[&str]| PruneFilter {
            until_s,
            labels: labels(with),
            without_labels: labels(without),
        };
        for (filter, expected) in [
            (PruneFilter::default(), true),
            (filter(Some(100), &[], &[]), true),
            (filter(Some(99), &[], &[]), false),
            (filter(None, &["a"], &[]), true),
            (filter(None, &["a=1", "b"], &[]), false),
            (filter(None, &[], &["a=2"]), true),
            (filter(None, &[], &["a"]), false),
        ] {
            assert_eq!(filter.matches(&image), expected, "{filter:?}");
        }
        assert!(!filter(Some(i64::MAX), &[], &[]).matches(&Image::default()), "the time is unknown");
    }
}
