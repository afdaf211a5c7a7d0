//! Docker's error messages for images that cannot be removed, because they are still in use.
//! Docker's clients show these messages to users.

use skep_image::ImageError;

/// Number of characters of a container id that the messages show.
const ID_LENGTH: usize = 12;

/// Returns Docker's message for an image that cannot be removed because it is in use. Docker sends
/// this message with the HTTP status 409. Returns `None` for other errors.
#[must_use]
pub fn conflict_text(error: &ImageError) -> Option<String> {
    let short = |container: &str| container.chars().take(ID_LENGTH).collect::<String>();
    Some(match error {
        ImageError::InUse { image, id, user, .. } if image != id => format!(
            "conflict: unable to remove repository reference \"{image}\" (must force) - container {} is using its referenced image {id}",
            short(user)
        ),
        ImageError::InUse { id, user, is_running: true, .. } => format!(
            "conflict: unable to delete {id} (cannot be forced) - image is being used by running container {}",
            short(user)
        ),
        ImageError::InUse { id, user, .. } => format!(
            "conflict: unable to delete {id} (must be forced) - image is being used by stopped container {}",
            short(user)
        ),
        ImageError::HasChildren { image } => {
            format!("conflict: unable to delete {image} (cannot be forced) - image has dependent child images")
        }
        ImageError::MustForce { image, .. } => {
            format!(
                "conflict: unable to delete {image} (must be forced) - image is referenced in multiple repositories"
            )
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// *Source:* dockerd 28.5.
    #[test]
    fn conflict_messages_are_the_same_as_in_docker() {
        let in_use = |image: &str, is_running| ImageError::InUse {
            image: image.to_owned(),
            id: "f03a487a1726".to_owned(),
            user: "0123456789abcdef".to_owned(),
            is_running,
        };
        let expected = "conflict: unable to remove repository reference \"web:1\" (must force) - container 0123456789ab is using its referenced image f03a487a1726";
        assert_eq!(conflict_text(&in_use("web:1", true)).unwrap(), expected);
        let expected = "conflict: unable to delete f03a487a1726 (must be forced) - image is being used by stopped container 0123456789ab";
        assert_eq!(conflict_text(&in_use("f03a487a1726", false)).unwrap(), expected);
        let expected = "conflict: unable to delete f03a487a1726 (cannot be forced) - image is being used by running container 0123456789ab";
        assert_eq!(conflict_text(&in_use("f03a487a1726", true)).unwrap(), expected);
        assert_eq!(conflict_text(&ImageError::NotFound { reference: "x".to_owned() }), None);
    }
}
