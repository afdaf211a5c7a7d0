//! The filters that select images for `docker image ls` and `docker image prune`.

use skep_image::Image;
use skep_image_reference::ImageReference;
use skep_wire::build::pattern::Wildcard;

use crate::error::HttpError;
use crate::request::{Filters, parse_moment};

/// The filters of `/images/json`.
pub(crate) const LIST_FILTERS: [&str; 7] = ["before", "dangling", "label", "label!", "reference", "since", "until"];
/// The filters of `/images/prune`.
pub(crate) const PRUNE_FILTERS: [&str; 4] = ["dangling", "label", "label!", "until"];

/// The filters of a request, parsed once so that they can be compared with many images.
#[derive(Debug, Default)]
pub(crate) struct ImageFilter {
    filters: Filters,
    /// `Some(true)` selects images without a tag, and `Some(false)` images with a tag. `None`
    /// selects both.
    pub(crate) dangling: Option<bool>,
    references: Vec<Wildcard>,
    /// The image must be older than this time in Unix seconds.
    before_s: Option<i64>,
    /// The image must be newer than this time in Unix seconds.
    since_s: Option<i64>,
}

impl ImageFilter {
    /// Parses the filters. The `before` and `since` filters each name an image. The callback
    /// `created` must return that image's creation time in Unix seconds.
    ///
    /// # Errors
    /// If a value is invalid, or if a filter refers to an image that does not exist.
    pub(crate) fn new(
        filters: Filters,
        now_ns: u64,
        created: &dyn Fn(&str) -> Result<i64, HttpError>,
    ) -> Result<Self, HttpError> {
        let references = filters.values("reference").map(Wildcard::new).collect::<Result<_, _>>();
        let references = references.map_err(|_| HttpError::internal("syntax error in pattern"))?;
        let until = filters.values("until").map(|text| parse_moment(text, now_ns));
        let until = until.map(|at_ns| at_ns.map(|at_ns| i64::try_from(at_ns / 1_000_000_000).unwrap_or(i64::MAX)));
        let before = filters.values("before").map(created).chain(until).collect::<Result<Vec<_>, _>>()?;
        let since = filters.values("since").map(created).collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            dangling: filters.flag("dangling")?,
            references,
            before_s: before.into_iter().min(),
            since_s: since.into_iter().max(),
            filters,
        })
    }

    /// Returns whether an image matches the label and creation time filters.
    pub(crate) fn allows(&self, image: &Image) -> bool {
        let created = image.created_s();
        self.filters.allows_labels(&image.config.labels)
            && self.before_s.is_none_or(|before| created < before)
            && self.since_s.is_none_or(|since| created > since)
    }

    /// Returns the image if it passes the filters. If the filter `reference` is set, image names
    /// that do not match are removed from the result.
    pub(crate) fn select(&self, mut image: Image) -> Option<Image> {
        if !self.references.is_empty() {
            image.references.retain(|name| self.has_reference(name));
            image.repo_digests.retain(|name| self.has_reference(name));
            if image.references.is_empty() && image.repo_digests.is_empty() {
                return None;
            }
        }
        let is_dangling = image.references.is_empty() && self.references.is_empty();
        let allowed = self.dangling.is_none_or(|wanted| wanted == is_dangling) && self.allows(&image);
        allowed.then_some(image)
    }

    fn has_reference(&self, name: &str) -> bool {
        let repository = ImageReference::parse(name).map(|name| name.repository());
        let texts = [Some(name.to_owned()), repository.ok()];
        texts.iter().flatten().any(|text| self.references.iter().any(|pattern| pattern.matches(text)))
    }
}

#[cfg(test)]
mod tests {
    use skep_image::ImageConfig;

    use super::*;

    fn image(name: &str, created: &str, label: &str) -> Image {
        let references = if name.is_empty() { Vec::new() } else { vec![name.to_owned(), format!("other/{name}")] };
        let config = ImageConfig { labels: [(label.to_owned(), String::new())].into(), ..ImageConfig::default() };
        serde_json::from_value(serde_json::json!({
            "id": format!("sha256:{name}"), "references": references, "layers": [], "config": config, "size_bytes": 5,
            "created": created, "architecture": "amd64", "os": "linux",
        }))
        .unwrap()
    }

    /// Returns the names of the selected images.
    fn select(text: &str) -> Vec<String> {
        let created = |name: &str| match name {
            "old" => Ok(1),
            "new" => Ok(3),
            _ => Err(HttpError::not_found("No such image")),
        };
        let filter = ImageFilter::new(Filters::parse(text).unwrap(), 10_000_000_000, &created).unwrap();
        let images = [
            image("old:1", "1970-01-01T00:00:01Z", "a"),
            image("", "1970-01-01T00:00:02Z", "b"),
            image("new:1", "1970-01-01T00:00:03Z", "c"),
        ];
        images.into_iter().filter_map(|image| filter.select(image)).map(|image| image.references.join(" ")).collect()
    }

    #[test]
    fn images_can_be_filtered() {
        let (old, new) = ("old:1 other/old:1", "new:1 other/new:1");
        let table: [(&str, &[&str]); 10] = [
            ("{}", &[old, "", new]),
            (r#"{"dangling":["true"]}"#, &[""]),
            (r#"{"dangling":["0"]}"#, &[old, new]),
            (r#"{"label":["a"]}"#, &[old]),
            (r#"{"label!":["a"]}"#, &["", new]),
            (r#"{"before":["new"]}"#, &[old, ""]),
            (r#"{"since":["old"],"before":["new"]}"#, &[""]),
            (r#"{"until":["8s"]}"#, &[old]),
            (r#"{"reference":["old"]}"#, &["old:1"]),
            (r#"{"reference":["*/*:1"]}"#, &["other/old:1", "other/new:1"]),
        ];
        for (text, expected) in table {
            assert_eq!(select(text), expected, "{text}");
        }
    }

    #[test]
    fn invalid_values_in_an_image_filter_are_refused() {
        let missing = |_: &str| Err(HttpError::not_found("No such image"));
        for text in [r#"{"dangling":["x"]}"#, r#"{"until":["x"]}"#, r#"{"reference":["[a"]}"#, r#"{"before":["x"]}"#] {
            assert!(ImageFilter::new(Filters::parse(text).unwrap(), 0, &missing).is_err(), "{text}");
        }
    }
}
