//! Makes overlayfs copy whole files and directories into a writable layer.
//!
//! With `metacopy` or `redirect_dir`, the layer holds only a reference to the image after a `chmod`
//! or a rename, and `commit` cannot use it. Some distributions turn these options on by default.
//! *Source:* the kernel's Documentation/filesystems/overlayfs.rst.

use std::path::Path;
use std::{fs, io};

use rustix::fs::lgetxattr;

/// Names and values of mount options.
pub(super) type OverlayOptions = &'static [(&'static str, &'static str)];

/// Every kernel that has `openat2` knows both options.
const WHOLE_COPIES: OverlayOptions = &[("metacopy", "off"), ("redirect_dir", "off")];

/// The extended attributes that mark a reference.
const REFERENCES: [&str; 2] = ["trusted.overlay.metacopy", "trusted.overlay.redirect"];

/// Returns the mount options for the writable layer `upper`.
pub(super) fn options_for(upper: &Path) -> OverlayOptions {
    choose(upper, Path::new("/sys/module/overlay/parameters"))
}

/// A layer that already has references keeps the kernel's defaults, because the kernel refuses to
/// open these files while the options are off. The search is needed only if a default is on.
fn choose(upper: &Path, defaults: &Path) -> OverlayOptions {
    let is_off = |name: &str| fs::read(defaults.join(name)).is_ok_and(|value| value.starts_with(b"N"));
    let is_whole = WHOLE_COPIES.iter().all(|(name, _)| is_off(name)) || has_references(upper).is_ok_and(|has| !has);
    if is_whole { WHOLE_COPIES } else { &[] }
}

fn has_references(upper: &Path) -> io::Result<bool> {
    let mut directories = vec![upper.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let path = entry.path();
            if REFERENCES.iter().any(|name| lgetxattr(&path, *name, &mut [0_u8; 0][..]).is_ok()) {
                return Ok(true);
            }
            if entry.file_type()?.is_dir() {
                directories.push(path);
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use rustix::fs::{XattrFlags, setxattr};

    use super::*;

    #[test]
    fn references_are_turned_off_unless_the_layer_already_has_some() {
        if !rustix::process::geteuid().is_root() {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs root");
            return println!("SKIP: needs root");
        }
        for (default, attribute) in ["metacopy", "redirect_dir"].into_iter().zip(REFERENCES) {
            let (upper, defaults) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            for (name, _) in WHOLE_COPIES {
                fs::write(defaults.path().join(name), if *name == default { "Y\n" } else { "N\n" }).unwrap();
            }
            let deep = upper.path().join("a/b");
            fs::create_dir_all(&deep).unwrap();
            assert_eq!(choose(upper.path(), defaults.path()), [("metacopy", "off"), ("redirect_dir", "off")]);
            setxattr(&deep, attribute, b"/old", XattrFlags::empty()).unwrap();
            assert!(choose(upper.path(), defaults.path()).is_empty(), "{attribute}");
        }
    }
}
