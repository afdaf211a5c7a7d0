//! A temporary directory for the targets that write files, and property checks for the image store.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use skep_image::oci::Platform;
use skep_image::{Image, ImageError, ImageStore};

/// A temporary directory for one fuzz input. It contains the file `outside/secret`. No input may
/// change this file or its directory.
pub(super) struct Sandbox {
    dir: tempfile::TempDir,
    before: Vec<String>,
}

impl Sandbox {
    pub(super) fn new() -> Self {
        let mut sandbox = Self { dir: tempfile::tempdir().unwrap(), before: Vec::new() };
        for name in ["outside", "data", "copy"] {
            fs::create_dir(sandbox.path(name)).unwrap();
        }
        fs::write(sandbox.path("outside/secret"), "secret").unwrap();
        sandbox.before = sandbox.describe();
        sandbox
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn store(&self, name: &str) -> ImageStore {
        ImageStore::open(&self.path(name), &self.path("outside/secret")).unwrap()
    }

    fn describe(&self) -> Vec<String> {
        let mut lines = names(self.dir.path());
        lines.extend(names(&self.path("outside")));
        lines.extend(["outside", "outside/secret"].map(|name| {
            let file = fs::symlink_metadata(self.path(name)).unwrap();
            format!("{:?}", (file.mode(), file.uid(), file.gid(), file.nlink(), file.len(), file.modified().unwrap()))
        }));
        lines.push(fs::read_to_string(self.path("outside/secret")).unwrap());
        lines
    }

    pub(super) fn assert_outside_is_unchanged(&self) {
        assert_eq!(self.describe(), self.before, "the input changed a file outside its root");
    }

    /// Checks the store in `data` after it has read an input. Returns whether the store accepted
    /// the input.
    ///
    /// If the input was rejected, the store must be empty and the error must be safe to print in a
    /// terminal. If it was accepted, only the daemon's user may reach the layers, because they can
    /// contain devices. It must also be possible to save the image and load it into another store.
    pub(super) fn check_store(&self, store: &ImageStore, outcome: Result<Vec<Image>, ImageError>) -> bool {
        self.assert_outside_is_unchanged();
        assert_eq!(names(&self.path("data")), ["images"]);
        let images = match outcome {
            Ok(images) => images,
            Err(error) => {
                assert!(!error.to_string().contains(char::is_control), "{:?}", error.to_string());
                assert!(store.list().is_empty() && names(&self.path("data/images/layers")).is_empty(), "{error}");
                return false;
            }
        };
        assert_eq!(fs::metadata(self.path("data/images/layers")).unwrap().mode() & 0o077, 0);
        for image in &images {
            store.describe(&image.id).unwrap();
            let mut saved = Vec::new();
            store.save(std::slice::from_ref(&image.id), &mut saved).unwrap();
            let or_own = |text: &String, own| if text.is_empty() { own } else { text.clone() };
            let own = Platform::of_this_machine();
            let (os, architecture) = (or_own(&image.os, own.os), or_own(&image.architecture, own.architecture));
            let platform = Platform { os, architecture, variant: String::new() };
            let loaded = self.store("copy").load_for(&mut &saved[..], &platform).unwrap();
            assert_eq!((&loaded.images[0].id, &loaded.images[0].config), (&image.id, &image.config));
        }
        true
    }
}

fn names(dir: &Path) -> Vec<String> {
    let name = |entry: std::io::Result<fs::DirEntry>| entry.unwrap().file_name().to_string_lossy().into_owned();
    let mut names: Vec<String> = fs::read_dir(dir).unwrap().map(name).collect();
    names.sort();
    names
}
