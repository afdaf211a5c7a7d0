//! The `cp` command: copies files between a container and this machine.
//!
//! Directories are copied as with `cp -r`. If the destination is an existing directory, the source
//! is copied into it. A destination that does not exist is created as a copy of the source. With
//! `SOURCE/.`, the content of the source is copied, but not the directory itself.

use std::fs;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use hyper::{Method, StatusCode};
use skep_wire::bodies::PathHeader;

use crate::docker::error::status;
use crate::docker::spellings::UnpackedPaths;
use crate::docker::transfer::{archive_body, archive_reader, save};
use crate::docker::{ApiRequest, DockerClient};
use crate::error::usage;
use crate::format::units::decimal_size;
use crate::output::print_to_stderr;

/// Path of the API calls that read and write the files of a container.
const ARCHIVE: &str = "/containers/{}/archive";
/// Response header that contains the description of a file.
const PATH_HEADER: &str = "x-docker-container-path-stat";

/// File mode bits, as defined by Go's `os.FileMode`. The daemon sends file modes in this format.
const MODE_DIR: u32 = 1 << 31;
const MODE_SYMLINK: u32 = 1 << 27;

/// Flags of `cp`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CopyFlags {
    /// Archive mode (copy all uid/gid information)
    #[arg(short, long)]
    archive: bool,
    /// Always follow symbol link in the source
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Suppress progress output during copy
    #[arg(short, long)]
    quiet: bool,
    /// CONTAINER:PATH, a local path, or - for a tar archive on standard input
    #[arg(value_name = "SOURCE")]
    source: String,
    /// CONTAINER:PATH, a local path, or - for a tar archive on standard output
    #[arg(value_name = "DESTINATION")]
    destination: String,
}

impl CopyFlags {
    /// Returns the argument that names the container. This is the source if it has the form
    /// `CONTAINER:PATH`, and the destination otherwise.
    pub(super) fn container_argument(&mut self) -> &mut String {
        if matches!(CopyEnd::read(&self.source), CopyEnd::Container(..)) {
            &mut self.source
        } else {
            &mut self.destination
        }
    }
}

/// The source or the destination of the copied files.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CopyEnd<'a> {
    Local(&'a str),
    Container(&'a str, &'a str),
}

impl<'a> CopyEnd<'a> {
    /// Parses an argument. An argument that begins with a slash or a dot is a local path, even if
    /// it contains a colon.
    fn read(text: &'a str) -> Self {
        match text.split_once(':') {
            Some((container, path)) if !text.starts_with(['/', '.']) && !container.is_empty() => {
                Self::Container(container, if path.is_empty() { "/" } else { path })
            }
            _ => Self::Local(text),
        }
    }
}

fn is_directory(file: &PathHeader) -> bool {
    file.mode & MODE_DIR != 0
}

/// Copies files between a container and this machine.
///
/// # Errors
/// If a file cannot be read or written. Also if both arguments are local paths, or if both are
/// paths in containers.
pub(super) async fn run(client: &DockerClient, flags: &CopyFlags) -> anyhow::Result<()> {
    let (bytes, destination) = match (CopyEnd::read(&flags.source), CopyEnd::read(&flags.destination)) {
        (CopyEnd::Container(container, path), CopyEnd::Local(local)) => {
            (copy_out(client, flags, (container, path), local).await?, local.to_owned())
        }
        (CopyEnd::Local(local), CopyEnd::Container(container, path)) => {
            (copy_in(client, flags, local, (container, path)).await?, format!("{container}:{path}"))
        }
        (CopyEnd::Local(_), CopyEnd::Local(_)) => {
            return Err(usage("failed to copy: one of the arguments must name a container, as in web:/etc/hosts"));
        }
        _ => {
            return Err(usage(
                "failed to copy: copying between containers is not possible; copy to a local path first",
            ));
        }
    };
    if !flags.quiet && destination != "-" {
        print_to_stderr(&format!("Successfully copied {} to {destination}", decimal_size(bytes)))?;
    }
    Ok(())
}

/// Returns the description of a file, or `None` if the file does not exist.
async fn stat(client: &DockerClient, container: &str, path: &str) -> anyhow::Result<Option<PathHeader>> {
    let answer = match client.send(ApiRequest::new(Method::HEAD, ARCHIVE, container).with("path", path)).await {
        Err(error) if status(&error) == Some(StatusCode::NOT_FOUND) => {
            // A 404 response to a HEAD request can mean a missing file or a missing container. To
            // tell them apart, inspect the container. This call fails if the container is missing.
            client.call(ApiRequest::get("/containers/{}/json", container)).await?;
            return Ok(None);
        }
        answer => answer?,
    };
    let header = answer.headers().get(PATH_HEADER).and_then(|text| BASE64_STANDARD.decode(text).ok());
    let stat = header.and_then(|text| serde_json::from_slice(&text).ok());
    stat.map(Some).with_context(|| format!("read the daemon's description of {container}:{path}"))
}

/// Copies files from a container. Returns the size of the archive in bytes.
async fn copy_out(
    client: &DockerClient,
    flags: &CopyFlags,
    (container, path): (&str, &str),
    local: &str,
) -> anyhow::Result<u64> {
    let mut path = path.to_owned();
    let missing = || anyhow!("it does not exist").context(format!("copy {container}:{path}"));
    let mut found = stat(client, container, &path).await?.ok_or_else(missing)?;
    if flags.follow_link && found.mode & MODE_SYMLINK != 0 {
        path.clone_from(&found.link_target);
        found =
            stat(client, container, &path).await?.with_context(|| format!("follow the link to {container}:{path}"))?;
    }
    if local == "-" {
        if io::stdout().is_terminal() {
            return Err(usage(
                "failed to write the archive: standard output is a terminal; redirect it to a file or a pipe",
            ));
        }
        let answer = client.send(ApiRequest::get(ARCHIVE, container).with("path", &path)).await?;
        return save(answer, None).await;
    }
    let (target, is_dir) = (PathBuf::from(local), is_directory(&found));
    if is_dir && !target.exists() {
        // The destination does not exist yet, and becomes a copy of the source directory. So
        // request only the directory's content, without its name.
        path = format!("{}/.", path.trim_end_matches('/'));
    }
    let answer = client.send(ApiRequest::get(ARCHIVE, container).with("path", &path)).await?;
    archive_reader(answer.into_body(), {
        let keeps_owner = flags.archive;
        move |reader| {
            if is_dir { unpack_dir(reader, &target, keeps_owner) } else { unpack_file(reader, &target, keeps_owner) }
        }
    })
    .await
}

/// Unpacks a directory. The archive comes from the container and cannot be trusted. So `unpack`
/// writes only inside the target directory, and does not follow links that point outside.
fn unpack_dir(reader: &mut dyn Read, target: &Path, keeps_owner: bool) -> anyhow::Result<()> {
    let context = || format!("write the files to {}", target.display());
    if target.exists() && !target.is_dir() {
        return Err(anyhow!("it is a file, but the source is a directory")).with_context(context);
    }
    fs::create_dir_all(target).with_context(context)?;
    let mut archive = tar::Archive::new(reader);
    archive.set_preserve_ownerships(keeps_owner);
    archive.set_preserve_permissions(true);
    unpack_entries(archive, target).with_context(context)
}

fn unpack_entries(mut archive: tar::Archive<&mut dyn Read>, target: &Path) -> io::Result<()> {
    let (root, mut paths, mut directories) = (target.canonicalize()?, UnpackedPaths::default(), Vec::new());
    for entry in archive.entries()? {
        let mut entry = entry?;
        if entry.header().entry_type().is_dir() {
            directories.push(entry);
        } else {
            paths.add(&root.join(entry.path()?))?;
            entry.unpack_in(&root)?;
        }
    }
    // A directory gets its mode last, because the mode may forbid writing.
    directories.into_iter().rev().try_for_each(|mut directory| directory.unpack_in(&root).map(drop))
}

/// Unpacks an archive that contains one file. If `target` is a directory, the file is created in it
/// with its original name. Otherwise, `target` is the path of the new file.
fn unpack_file(reader: &mut dyn Read, target: &Path, keeps_owner: bool) -> anyhow::Result<()> {
    if target.is_dir() {
        return unpack_dir(reader, target, keeps_owner);
    }
    let context = || format!("write the file {}", target.display());
    let mut archive = tar::Archive::new(reader);
    archive.set_preserve_ownerships(keeps_owner);
    archive.set_preserve_permissions(true);
    let mut entry =
        archive.entries().with_context(context)?.next().context("the archive is empty").with_context(context)??;
    entry.unpack(target).map(drop).with_context(context)
}

/// Copies files into a container. Returns the size of the archive in bytes.
async fn copy_in(
    client: &DockerClient,
    flags: &CopyFlags,
    local: &str,
    (container, path): (&str, &str),
) -> anyhow::Result<u64> {
    let mut path = path.to_owned();
    let mut found = stat(client, container, &path).await?;
    if let Some(link) = found.as_ref().filter(|found| found.mode & MODE_SYMLINK != 0) {
        path.clone_from(&link.link_target);
        found = stat(client, container, &path).await?;
    }
    let is_dir = found.as_ref().is_some_and(is_directory);
    let request = |dir: &str| {
        let request = ApiRequest::new(Method::PUT, ARCHIVE, container).with("path", dir);
        request.with("noOverwriteDirNonDir", "true").with_flag("copyUIDGID", flags.archive)
    };
    if local == "-" {
        if !is_dir {
            return Err(usage(format!("failed to copy: an archive needs a directory, but {container}:{path} is none")));
        }
        let (body, sent) = archive_body(|writer| io::copy(&mut io::stdin().lock(), writer).map(drop));
        client.call(request(&path).body("application/x-tar", body)).await?;
        return sent.finish().await;
    }
    let (dir, name) = if is_dir { (path.clone(), name_of(local)?) } else { split_path(&path)? };
    let (source, follows) = (PathBuf::from(local), flags.follow_link);
    // Check the source before the request, so that the user gets a clear error if the file is
    // missing.
    let kind = if follows { fs::metadata(&source) } else { fs::symlink_metadata(&source) };
    let is_source_dir = kind.with_context(|| format!("read {local}"))?.is_dir() || local.ends_with('/');
    if is_source_dir && found.is_some() && !is_dir {
        return Err(usage(format!("failed to copy: {local} is a directory, but {container}:{path} is a file")));
    }
    if !is_source_dir && found.is_none() && path.ends_with('/') {
        return Err(usage(format!("failed to copy: the directory {container}:{path} does not exist")));
    }
    let (body, sent) = archive_body(move |writer| pack(writer, &source, &name, follows));
    match client.call(request(&dir).body("application/x-tar", body)).await {
        // An error without an HTTP status means that the request was interrupted. The usual cause
        // is that a local file could not be read into the archive. So if packing the archive has
        // failed, report that error instead.
        Err(error) if status(&error).is_none() => sent.finish().await.and(Err(error)),
        Err(error) => Err(error),
        Ok(()) => sent.finish().await,
    }
}

/// Adds a file or directory to an archive, under the given `name`.
fn pack(writer: &mut dyn Write, source: &Path, name: &str, follows: bool) -> io::Result<()> {
    let mut builder = tar::Builder::new(writer);
    builder.follow_symlinks(false);
    let source = if follows { source.canonicalize()? } else { source.to_owned() };
    if source.is_dir() && !source.symlink_metadata()?.is_symlink() {
        builder.append_dir_all(name, &source)?;
    } else {
        builder.append_path_with_name(&source, name)?;
    }
    builder.finish()
}

/// Returns the name under which a local file is stored in the destination directory. Returns `.`
/// for `SOURCE/.`, so that only the content of the directory is copied.
fn name_of(local: &str) -> anyhow::Result<String> {
    if local.ends_with("/.") || local == "." {
        return Ok(".".to_owned());
    }
    let full = fs::canonicalize(local).with_context(|| format!("read {local}"))?;
    let name = Path::new(local).file_name().or_else(|| full.file_name());
    Ok(name.map_or_else(|| ".".to_owned(), |name| name.to_string_lossy().into_owned()))
}

/// Splits a path in a container into the directory and the file name.
fn split_path(path: &str) -> anyhow::Result<(String, String)> {
    let (dir, name) = path.trim_end_matches('/').rsplit_once('/').unwrap_or(("", path.trim_end_matches('/')));
    if name.is_empty() || [".", ".."].contains(&name) {
        return Err(usage(format!("failed to copy to {path:?}: the path needs a name at its end")));
    }
    Ok((if dir.is_empty() { "/".to_owned() } else { dir.to_owned() }, name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_argument_with_a_colon_refers_to_a_container() {
        let cases = [
            ("web:/x", CopyEnd::Container("web", "/x")),
            ("web:", CopyEnd::Container("web", "/")),
            ("./a:b", CopyEnd::Local("./a:b")),
            ("/a:b", CopyEnd::Local("/a:b")),
            ("a", CopyEnd::Local("a")),
            ("-", CopyEnd::Local("-")),
        ];
        for (text, wanted) in cases {
            assert_eq!(CopyEnd::read(text), wanted);
        }
    }

    #[test]
    fn directory_information_from_the_daemon_is_decoded() {
        let header = b"eyJuYW1lIjoidG1wIiwic2l6ZSI6NDA5NiwibW9kZSI6MjE0ODUzMjczNSwibXRpbWUiOiIyMDI0LTAxLTAxVDAwOjAwOjAwWiIsImxpbmtUYXJnZXQiOiIifQ==";
        let stat: PathHeader = serde_json::from_slice(&BASE64_STANDARD.decode(header).unwrap()).unwrap();
        assert!(is_directory(&stat) && stat.link_target.is_empty());
    }

    #[test]
    fn container_path_is_split_into_directory_and_file_name() {
        let split = |path| split_path(path).map(|(dir, name)| format!("{dir} {name}")).ok();
        assert_eq!(split("/tmp/f.txt").as_deref(), Some("/tmp f.txt"));
        assert_eq!(split("/f").as_deref(), Some("/ f"));
        assert_eq!(split("/tmp/new/").as_deref(), Some("/tmp new"));
        assert_eq!((split("/"), split("/x/..")), (None, None));
    }

    #[test]
    fn archive_is_never_unpacked_outside_the_target_directory() {
        let dir = tempfile::tempdir().unwrap();
        let (target, outside) = (dir.path().join("target"), dir.path().join("outside"));
        fs::create_dir(&outside).unwrap();
        let mut builder = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        builder.append_link(&mut header, "link", &outside).unwrap();
        let mut header = tar::Header::new_gnu();
        header.set_size(1);
        header.set_mode(0o644);
        builder.append_data(&mut header, "link/evil", &b"x"[..]).unwrap();
        let archive = builder.into_inner().unwrap();
        assert!(unpack_dir(&mut &archive[..], &target, false).is_err());
        assert!(!outside.join("evil").exists());
    }
}
