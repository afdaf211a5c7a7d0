//! Follows symbolic links within a tree of files.

use std::path::{Component, Path, PathBuf};

/// A path through more links than this is refused. *Source:* path_resolution(7).
const LINKS_MAX: usize = 40;

/// Follows the links of a path, which need not exist. As in a container, an absolute target and
/// `..` stay within the root. `target_of` returns the target if the file at a path without links is a link.
///
/// # Errors
/// If `target_of` fails. For a loop, `error` gets a sentence for the user.
pub fn follow_links<E>(
    path: &Path,
    mut target_of: impl FnMut(&Path) -> Result<Option<PathBuf>, E>,
    error: fn(String) -> E,
) -> Result<PathBuf, E> {
    let (mut real, mut rest) = (PathBuf::new(), path.to_owned());
    'links: for _ in 0..=LINKS_MAX {
        let mut components = rest.components();
        while let Some(component) = components.next() {
            match component {
                Component::RootDir => real.clear(),
                Component::ParentDir => drop(real.pop()),
                Component::CurDir | Component::Prefix(_) => {}
                Component::Normal(name) => {
                    real.push(name);
                    if let Some(target) = target_of(&real)? {
                        real.pop();
                        rest = target.join(components.as_path());
                        continue 'links;
                    }
                }
            }
        }
        return Ok(real);
    }
    Err(error(format!("the path {path:?} leads through too many symbolic links; check them for a loop")))
}
