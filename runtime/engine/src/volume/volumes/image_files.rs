//! Lets the files that an image has given to an anonymous volume follow a newer image.
//!
//! A list beside the volume has the size and the time of each such file. They are replaced only while no task has changed
//! or removed one of them. Other files stay. Before the first replacement, the list gets the files of both images, so the
//! next call completes an interrupted one.
//!
//! The owner is no part of a file's description, because many programs change the owners of their files at each start.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};
use rustix::fs::{FileType, renameat, syncfs};
use serde::{Deserialize, Serialize};
use skep_common::disk::{if_exists, replace};
use skep_runtime::disk::remove_tree;
use skep_runtime::files::{copy_from_image, look_into_image};

use super::Volumes;
use super::fill::{DISCARDED, fill_error};
use super::renew::{FOLDER, add, describe_all, logs_of, open_parent, remove, stat};
use crate::random::random_id;
use crate::volume::VolumeError;
use crate::volume::directories::file_error;

const LIST_NAME: &str = "image-files.json";

/// The directory of an image at which a volume is mounted.
#[derive(Clone, Copy, Debug)]
pub struct ImageDirectory<'a> {
    /// The id of the image.
    pub image: &'a str,
    /// Its layer directories, lowest first.
    pub layers: &'a [PathBuf],
    /// The path in the image.
    pub path: &'a str,
}

/// The files of a volume in relation to an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageFiles {
    /// The volume has the files of this image.
    Current,
    /// The volume keeps older files, because a task has changed the one at this path.
    Changed(String),
    /// The volume keeps its files, because their origin is unknown.
    Unlisted,
}

/// The description of each path. A name that is not UTF-8 matches no file, so its volume counts as changed.
type FileStamps = BTreeMap<String, String>;

#[derive(Deserialize, Serialize)]
struct ImageFileList {
    /// The id of the image. `None` during a replacement.
    image: Option<String>,
    /// The [`origin`] of its files.
    origin: Option<String>,
    /// The files of that image. During a replacement, also those of the next ones.
    versions: Vec<FileStamps>,
}

impl ImageFileList {
    fn owns(&self, volume: &OwnedFd, path: &str) -> bool {
        stamp(volume, Path::new(path)).is_ok_and(|found| self.versions.iter().any(|it| it.get(path) == Some(&found)))
    }

    fn is_changed(&self, volume: &OwnedFd, path: &str) -> bool {
        let is_written = |log: String| stamp(volume, Path::new(&log)).is_ok() && !self.owns(volume, &log);
        !self.owns(volume, path) || logs_of(path).into_iter().any(is_written)
    }

    fn paths(&self) -> impl DoubleEndedIterator<Item = &String> {
        self.versions.iter().flat_map(FileStamps::keys)
    }

    fn store(&self, file: &Path) -> io::Result<()> {
        replace(file, &serde_json::to_vec(self)?, 0o600, true)
    }
}

impl Volumes {
    /// Gives a kept volume the files of an image, before a program of this image starts on it.
    ///
    /// # Errors
    /// If a file cannot be read, copied or replaced.
    pub fn follow_image(&self, name: &str, source: ImageDirectory<'_>) -> Result<ImageFiles, VolumeError> {
        let (_lock, data) = (self.lock(name), self.inner.dir.data(name));
        let file = self.inner.dir.volume(name).join(LIST_NAME);
        let volume = OwnedFd::from(File::open(&data).map_err(file_error("open", &data))?);
        let stored = if_exists(fs::read(&file)).map_err(file_error("read", &file))?;
        let Some(mut list) = stored.and_then(|bytes| serde_json::from_slice::<ImageFileList>(&bytes).ok()) else {
            if self.has_kept_data(name) {
                return Ok(ImageFiles::Unlisted);
            }
            let versions = vec![stamps(&volume).map_err(file_error("list", &data))?];
            let list = ImageFileList { image: Some(source.image.to_owned()), origin: origin(source), versions };
            return list.store(&file).map(|()| ImageFiles::Current).map_err(file_error("write", &file));
        };
        match &list.image {
            Some(image) if image == source.image => return Ok(ImageFiles::Current),
            // Most releases keep the layer with a folder such as `node_modules`.
            Some(_) if list.origin.is_some() && list.origin == origin(source) => {
                list.image = Some(source.image.to_owned());
                return list.store(&file).map(|()| ImageFiles::Current).map_err(file_error("write", &file));
            }
            Some(_) if let Some(path) = list.paths().find(|path| list.is_changed(&volume, path)) => {
                return Ok(ImageFiles::Changed(path.clone()));
            }
            _ => {}
        }
        // After a crash, the next mount removes a directory with this name.
        let copy = self.staging(name, &data)?.join(format!("{DISCARDED}-{}", random_id()));
        fs::create_dir(&copy).map_err(file_error("create", &copy))?;
        let replaced = copy_from_image(source.layers, source.path, &copy).map_err(fill_error(name)).and_then(|_| {
            exchange(&mut list, &file, (&copy, source), &volume).map_err(file_error("renew the files in", &data))
        });
        drop(remove_tree(&copy));
        replaced
    }
}

/// Returns a hash that is equal only if two images have their files from the same layers. The time of the last change
/// of a file's status is that of its unpacking, so an image cannot choose it.
fn origin(source: ImageDirectory<'_>) -> Option<String> {
    let unpacked_at = |top: &OwnedFd, path: &Path| {
        let found = stat(top, path)?;
        let is_folder = FileType::from_raw_mode(found.st_mode) == FileType::Directory;
        Ok(if is_folder {
            FOLDER.to_owned()
        } else {
            format!("{} {}.{}", found.st_ino, found.st_ctime, found.st_ctime_nsec)
        })
    };
    let files = look_into_image(source.layers, source.path, |top| describe_all(top, unpacked_at)).ok()??.ok()?;
    Some(hex::encode(digest(&SHA256, &serde_json::to_vec(&files).ok()?)))
}

/// Replaces the listed files by those of an image in the directory `copy`.
fn exchange(
    list: &mut ImageFileList,
    file: &Path,
    (copy, source): (&Path, ImageDirectory<'_>),
    volume: &OwnedFd,
) -> io::Result<ImageFiles> {
    let copy = OwnedFd::from(File::open(copy)?);
    let mut new = stamps(&copy)?;
    // The other files of a database in the image must not join that of a task.
    let has_no_files = list.paths().next().is_none();
    let is_taken = |(path, next): &(&String, &String)| {
        (has_no_files || logs_of(path).iter().any(|log| new.contains_key(log)))
            && stamp(volume, Path::new(path)).is_ok_and(|found| found != **next && !list.owns(volume, path))
    };
    if let Some((path, _)) = new.iter().find(is_taken).filter(|_| list.image.is_some()) {
        return Ok(ImageFiles::Changed(path.clone()));
    }
    if !has_no_files || !new.is_empty() {
        replace_files(list, file, (&copy, &new), volume)?;
    }
    new.retain(|path, next| stamp(volume, Path::new(path)).is_ok_and(|found| found == *next));
    ImageFileList { image: Some(source.image.to_owned()), origin: origin(source), versions: vec![new] }.store(file)?;
    Ok(ImageFiles::Current)
}

fn replace_files(
    list: &mut ImageFileList,
    file: &Path,
    (copy, new): (&OwnedFd, &FileStamps),
    volume: &OwnedFd,
) -> io::Result<()> {
    syncfs(copy)?;
    list.image = None;
    list.versions.push(new.clone());
    list.store(file)?;
    for path in list.paths().rev().filter(|path| list.owns(volume, path)) {
        let found = stamp(volume, Path::new(path))?;
        if new.get(path).is_none_or(|next| (next == FOLDER) != (found == FOLDER)) {
            remove(volume, Path::new(path), &found)?;
        }
    }
    for (path, next) in new {
        // A file that has moved with its folder is no longer in the copy.
        if next != FOLDER && list.owns(volume, path) && stamp(copy, Path::new(path)).is_ok() {
            let (from, name) = open_parent(copy, Path::new(path))?;
            if stamp(volume, Path::new(path))? != FOLDER {
                renameat(from, name, open_parent(volume, Path::new(path))?.0, name)?;
            }
        } else {
            add(copy, volume, Path::new(path))?;
        }
    }
    Ok(syncfs(volume)?)
}

fn stamp(top: &OwnedFd, path: &Path) -> io::Result<String> {
    let found = stat(top, path)?;
    Ok(match FileType::from_raw_mode(found.st_mode) {
        FileType::Directory => FOLDER.to_owned(),
        _ => format!("{} {}.{}", found.st_size, found.st_mtime, found.st_mtime_nsec),
    })
}

fn stamps(top: &OwnedFd) -> io::Result<FileStamps> {
    Ok(describe_all(top, stamp)?
        .into_iter()
        .map(|(path, stamp)| (path.to_string_lossy().into_owned(), stamp))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Events;
    use crate::volume::NewVolume;

    type Files = &'static [(&'static str, &'static str)];

    const FIRST: Files = &[("dep/index", "v1"), ("gone/index", "v1"), ("shape", "a file")];
    const SECOND: Files = &[("dep/index", "v2"), ("fresh/index", "v2"), ("notes", "v2"), ("shape/inner", "v2")];

    fn write(root: &Path, files: Files) {
        for (path, text) in files {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), text).unwrap();
        }
    }

    /// Returns the files of a volume after a task of the first image has worked, and these images have followed.
    fn after(work: fn(&Path), releases: &[&str]) -> (ImageFiles, String) {
        let home = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(home.path(), Events::default()).unwrap();
        let data = volumes.create(NewVolume { name: "kept".to_owned(), ..NewVolume::default() }).unwrap().path;
        let layers = |image: &str| [home.path().join(image.trim_end_matches(" again"))];
        [("one", FIRST), ("two", SECOND), ("logged", &[("db", "v3"), ("db-wal", "v3")])]
            .iter()
            .for_each(|(image, files)| write(&layers(image)[0].join("app"), files));
        volumes.fill("kept", &layers("one"), "/app").unwrap();
        volumes.keep("kept", BTreeMap::new(), true).unwrap();
        let follow = |image| {
            volumes.follow_image("kept", ImageDirectory { image, layers: &layers(image), path: "/app" }).unwrap()
        };
        follow("one");
        work(&data);
        let results = Vec::from_iter(releases.iter().map(|image| follow(image)));
        let all = stamps(&File::open(&data).unwrap().into()).unwrap();
        let line = |path: &String| Some(format!("{path}={}", fs::read_to_string(data.join(path)).ok()?));
        (results.last().unwrap().clone(), Vec::from_iter(all.keys().filter_map(line)).join(" "))
    }

    #[test]
    fn files_of_the_image_follow_it_and_added_ones_stay() {
        let work = |data: &Path| write(data, &[("gone/.cache", "own"), ("notes", "own")]);
        let second = "dep/index=v2 fresh/index=v2 gone/.cache=own notes=own shape/inner=v2";
        assert_eq!(after(work, &["two"]), (ImageFiles::Current, second.to_owned()));
        let first = "dep/index=v1 gone/.cache=own gone/index=v1 notes=own shape=a file";
        assert_eq!(after(work, &["two", "one"]), (ImageFiles::Current, first.to_owned()));
    }

    #[test]
    fn one_changed_or_removed_file_keeps_all() {
        let changed = after(|data| write(data, &[("dep/index", "own")]), &["two"]);
        assert_eq!(
            changed,
            (ImageFiles::Changed("dep/index".into()), "dep/index=own gone/index=v1 shape=a file".to_owned())
        );
        assert_eq!(
            after(|data| write(data, &[("shape-wal", "rows")]), &["two"]).0,
            ImageFiles::Changed("shape".into())
        );
        assert_eq!(after(|data| write(data, &[("db", "rows")]), &["logged"]).0, ImageFiles::Changed("db".into()));
        let removed = after(|data| fs::remove_file(data.join("shape")).unwrap(), &["two"]);
        assert_eq!(removed, (ImageFiles::Changed("shape".into()), "dep/index=v1 gone/index=v1".to_owned()));
    }

    #[test]
    fn image_with_the_same_layer_needs_no_replacement() {
        assert_eq!(after(|data| write(data, &[("dep/index", "own")]), &["one again"]).0, ImageFiles::Current);
    }

    #[test]
    fn interrupted_replacement_is_completed() {
        let interrupt = |data: &Path| {
            let file = data.with_file_name(LIST_NAME);
            let list: ImageFileList = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
            ImageFileList { image: None, ..list }.store(&file).unwrap();
            fs::remove_file(data.join("shape")).unwrap();
        };
        assert_eq!(after(interrupt, &["two"]).1, "dep/index=v2 fresh/index=v2 notes=v2 shape/inner=v2");
    }
}
