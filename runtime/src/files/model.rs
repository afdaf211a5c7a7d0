//! Defines the parameters and results of operations on the files of a container.

use std::path::PathBuf;

use skep_wire::bodies::ChangeKind;

use crate::container::Mount;

/// The location of a container's files.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerFiles {
    /// The lowest layer of all containers of this machine, see [`crate::Runtime::base_layer`]. This
    /// layer is not part of any image.
    pub base: PathBuf,
    /// Directories of the image's layers, lowest first.
    pub layers: Vec<PathBuf>,
    /// Directory with the writable layer.
    pub home: PathBuf,
    /// Volumes and other mounts. A mount comes before the mounts that are nested in it.
    pub mounts: Vec<Mount>,
    /// The container's working directory, or `None` once the container has been started. The
    /// directory may not exist before the first start. This field lets users copy files into it
    /// anyway, as in Docker.
    pub workdir: Option<String>,
    /// Whether the root filesystem is read-only.
    pub is_read_only: bool,
    /// Process id of the container's init process, or `None` if the container is stopped. A stopped
    /// container must not be started until the file operation has finished.
    pub pid: Option<u32>,
}

/// Information about a file or directory in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathStat {
    /// Last part of the path.
    pub name: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Type and permissions, as in `stat(2)`.
    pub mode: u32,
    /// Time of the last change in Unix nanoseconds.
    pub modified_ns: i64,
    /// The final target of a symbolic link, after all further links are followed. The target might
    /// not exist. Empty if the file is not a symbolic link.
    pub link_target: String,
}

/// Options for [`ContainerFiles::write`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Whether the operation fails if a directory would replace a file, or a file would replace a
    /// directory.
    pub no_overwrite_dir_non_dir: bool,
    /// The owner of the new files, `user[:group]`, with names or numbers. Names are looked up in
    /// the container's `/etc/passwd` and `/etc/group`. If `None`, the owner from the archive is
    /// used.
    pub owner: Option<String>,
}

/// A path that differs from the image.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PathChange {
    /// Absolute path in the container.
    pub path: String,
    /// How the path differs from the image.
    pub kind: ChangeKind,
}

/// Returns two names for `path`: the name to report in [`PathStat::name`], and the name of the
/// top-level entry when the path is archived. *Source:* measured with Docker 28.5.
///
/// A path that ends in `/.` means the content of a directory, so both names are `.`.
pub(super) fn names(path: &str) -> (String, String) {
    let parts = || path.split('/').filter(|part| !part.is_empty());
    let Some(last) = parts().next_back() else { return ("/".to_owned(), "/".to_owned()) };
    if last != ".." {
        return (last.to_owned(), last.to_owned());
    }
    let mut resolved = Vec::new();
    for part in parts().filter(|part| *part != ".") {
        if part == ".." {
            resolved.pop();
        } else {
            resolved.push(part);
        }
    }
    (last.to_owned(), resolved.last().unwrap_or(&"/").to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_is_named_after_the_last_path_component() {
        let table = [
            ("/", "/", "/"),
            ("", "/", "/"),
            ("dir", "dir", "dir"),
            ("//dir//", "dir", "dir"),
            (".", ".", "."),
            ("/dir/.", ".", "."),
            ("/dir/./", ".", "."),
            ("/dir/..", "..", "/"),
            ("data/./sub/../", "..", "data"),
            ("/etc/../dir", "dir", "dir"),
        ];
        for (path, name, archive) in table {
            assert_eq!(names(path), (name.to_owned(), archive.to_owned()), "{path:?}");
        }
    }
}
