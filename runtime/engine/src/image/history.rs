//! Computes the history of an image from its configuration.

use skep_image::{StoredImage, unix_seconds};
use skep_wire::bodies::HistoryItem;

/// The id shown for a build step whose image is not on this machine. *Source:* `docker history`.
const MISSING: &str = "<missing>";

/// Returns the build steps of an image, newest first. `parents` lists the image's parent, then its
/// grandparent, and so on. Each of these images is the result of one earlier build step.
pub(super) fn history(image: &StoredImage, parents: &[StoredImage]) -> Vec<HistoryItem> {
    let mut sizes = image.layers.iter().map(|(_, size_bytes)| *size_bytes);
    let steps = image.history.iter().map(|step| HistoryItem {
        id: MISSING.to_owned(),
        created: unix_seconds(&step.created),
        created_by: step.created_by.clone(),
        tags: None,
        size: if step.empty_layer { 0 } else { sizes.next().unwrap_or_default() },
        comment: step.comment.clone(),
    });
    let mut steps: Vec<HistoryItem> = steps.collect();
    // Some build tools write no history. In that case, add one build step for each layer, without a
    // description.
    steps.extend(sizes.map(|size| HistoryItem {
        id: MISSING.to_owned(),
        created: image.image.created_s(),
        size,
        ..HistoryItem::default()
    }));
    steps.reverse();
    for (step, known) in steps.iter_mut().zip([image].into_iter().chain(parents)) {
        step.id.clone_from(&known.image.id);
        step.tags = Some(known.image.references.clone()).filter(|tags| !tags.is_empty());
    }
    steps
}

#[cfg(test)]
mod tests {
    use skep_image::{Digest, HistoryEntry, Image};

    use super::*;

    fn image(id: &str, steps: &[(&str, bool)], sizes: &[u64]) -> StoredImage {
        let step = |(created_by, empty_layer): &(&str, bool)| HistoryEntry {
            created: "1970-01-01T00:00:07Z".to_owned(),
            created_by: (*created_by).to_owned(),
            empty_layer: *empty_layer,
            ..HistoryEntry::default()
        };
        StoredImage {
            image: Image { id: id.to_owned(), references: vec![format!("{id}:1")], ..Image::default() },
            config: serde_json::Value::Null,
            history: steps.iter().map(step).collect(),
            layers: sizes.iter().map(|size| (Digest::of(b""), *size)).collect(),
            tagged_s: 0,
        }
    }

    #[test]
    fn image_history_shows_the_layer_size_of_each_step() {
        let web = image("web", &[("ADD", false), ("ENV", true), ("RUN", false)], &[10, 20]);
        let steps = history(&web, &[image("base", &[], &[])]);
        let rows: Vec<_> = steps.iter().map(|it| (it.id.as_str(), it.created_by.as_str(), it.size)).collect();
        assert_eq!(rows, [("web", "RUN", 20), ("base", "ENV", 0), ("<missing>", "ADD", 10)]);
        assert_eq!((steps[0].created, &steps[0].tags), (7, &Some(vec!["web:1".to_owned()])));
        assert!(steps[2].tags.is_none());
    }

    #[test]
    fn image_history_may_have_more_or_fewer_steps_than_layers() {
        let more = history(&image("web", &[("ADD", false), ("RUN", false)], &[10]), &[]);
        assert_eq!(more.iter().map(|step| step.size).collect::<Vec<_>>(), [0, 10]);
        let none = history(&image("web", &[], &[10, 20]), &[]);
        assert_eq!(
            none.iter().map(|step| (step.id.as_str(), step.size)).collect::<Vec<_>>(),
            [("web", 20), ("<missing>", 10)]
        );
    }
}
