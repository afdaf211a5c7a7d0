//! Compares a volume with the files of an image that its mount covers.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::FileType;
use skep_runtime::files::look_into_image;

use super::fill::fill_error;
use super::renew::{FOLDER, content, describe_all, stat};
use super::{ImageDirectory, Volumes};
use crate::volume::VolumeError;
use crate::volume::directories::file_error;

/// A start waits for the comparison. So after this many bytes, files with equal sizes count as equal.
const COMPARED_BYTES_MAX: u64 = 32 << 20;

/// A file counts with at least this size.
const FILE_BYTES_MIN: u64 = 32 << 10;

/// The files of an image below a mount. Empty and hidden files, such as `.gitkeep`, do not count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CoveredDirectory {
    /// The image has no files there.
    Empty,
    /// The volume has each of them, or a later version.
    NotNewer,
    /// The volume lacks the file at this path, or has an older one.
    Newer(String),
}

impl Volumes {
    /// Returns whether a volume hides files of an image.
    ///
    /// # Errors
    /// If the volume or the image cannot be read.
    pub fn covered(&self, name: &str, source: ImageDirectory<'_>) -> Result<CoveredDirectory, VolumeError> {
        let (data, created_s) = (self.inner.dir.data(name), self.get(name)?.created_s);
        let volume = OwnedFd::from(File::open(&data).map_err(file_error("open", &data))?);
        let found = look_into_image(source.layers, source.path, |image| compare(image, &volume, created_s));
        let found = found.map_err(fill_error(name))?.unwrap_or(Ok(CoveredDirectory::Empty));
        found.map_err(file_error("compare the image with", &data))
    }
}

fn compare(image: &OwnedFd, volume: &OwnedFd, created_s: u64) -> io::Result<CoveredDirectory> {
    let kind = |top: &OwnedFd, path: &Path| {
        let is_folder = FileType::from_raw_mode(stat(top, path)?.st_mode) == FileType::Directory;
        Ok(if is_folder { FOLDER.to_owned() } else { String::new() })
    };
    let (mut result, mut compared) = (CoveredDirectory::Empty, 0);
    for path in describe_all(image, kind)?.into_keys() {
        let new = stat(image, &path)?;
        let is_hidden = path.iter().any(|name| name.as_encoded_bytes().starts_with(b"."));
        if is_hidden || new.st_size == 0 || FileType::from_raw_mode(new.st_mode) != FileType::RegularFile {
            continue;
        }
        let is_newer = match stat(volume, &path) {
            Err(_) => new.st_mtime >= created_s.cast_signed(),
            Ok(old) if (old.st_mtime, old.st_mtime_nsec) > (new.st_mtime, new.st_mtime_nsec) => false,
            Ok(old) if old.st_size != new.st_size => true,
            Ok(_) => {
                compared += new.st_size.cast_unsigned().max(FILE_BYTES_MIN);
                compared <= COMPARED_BYTES_MAX && content(volume, &path).ok() != Some(content(image, &path)?)
            }
        };
        if is_newer {
            return Ok(CoveredDirectory::Newer(path.to_string_lossy().into_owned()));
        }
        result = CoveredDirectory::NotNewer;
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::{Duration, UNIX_EPOCH};

    use super::CoveredDirectory::{Empty, Newer, NotNewer};
    use super::*;

    /// Writes files in the form `NAME=CONTENT@SECOND`.
    fn folder(files: &str) -> (tempfile::TempDir, OwnedFd) {
        let top = tempfile::tempdir().unwrap();
        for (name, rest) in files.split_whitespace().filter_map(|file| file.split_once('=')) {
            let ((text, second), path) = (rest.split_once('@').unwrap(), top.path().join(name));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(second.parse().unwrap())).unwrap();
        }
        let opened = File::open(top.path()).unwrap().into();
        (top, opened)
    }

    #[test]
    fn only_a_later_file_with_other_content_is_hidden() {
        for (image, volume, expected) in [
            ("", "db=1@20", Empty),
            // The folders `storage` of Rails and of Laravel.
            (".keep=@30 logs/.gitignore=x@30 laravel.log=@30", "", Empty),
            ("app.js=1@30", "app.js=1@5", NotNewer),
            ("db=1@5", "db=22@20", NotNewer),
            ("index.html=1@5", "", NotNewer),
            ("app.js=2@30", "app.js=1@5", Newer("app.js".into())),
            ("app.js=2@0", "app.js=1@0", Newer("app.js".into())),
            ("app.js=22@30", "app.js=1@5", Newer("app.js".into())),
            ("a=1@5 js/b.js=1@30", "a=1@5", Newer("js/b.js".into())),
        ] {
            let [(_one, image_folder), (_other, volume_folder)] = [image, volume].map(folder);
            assert_eq!(compare(&image_folder, &volume_folder, 10).unwrap(), expected, "{image} and {volume}");
        }
    }
}
