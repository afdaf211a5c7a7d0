//! Provides Docker's usual socket path as a symbolic link, on a machine without Docker.

use std::os::unix::fs::{FileTypeExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::{fs, io};

/// The path at which Docker's clients expect the socket.
const LINK: &str = "/run/docker.sock";

/// Only the daemon with this run directory provides the link.
const RUN_DIR: &str = "/run/skep";

/// The target is relative, so that the link also works in a container that mounts `/run` elsewhere.
const TARGET: &str = "skep/docker.sock";

/// The places in which packages install a Docker engine.
const ENGINES: [&str; 5] =
    ["/usr/bin/dockerd", "/usr/sbin/dockerd", "/usr/local/bin/dockerd", "/usr/local/sbin/dockerd", "/snap/docker"];

fn is_default(run_dir: &Path) -> bool {
    fs::canonicalize(run_dir).is_ok_and(|dir| fs::canonicalize(RUN_DIR).is_ok_and(|default| dir == default))
}

/// Creates the link, unless Docker is installed or the path belongs to another program. A Docker
/// engine that is installed later replaces the link with its own socket.
pub(crate) fn provide(run_dir: &Path) {
    if is_default(run_dir)
        && !ENGINES.iter().any(|engine| Path::new(engine).exists())
        && let Err(error) = create(Path::new(LINK))
    {
        tracing::warn!(%error, "{LINK} cannot be created, so the docker command needs DOCKER_HOST");
    }
}

/// Removes the link, if this daemon has created it.
pub(crate) fn withdraw(run_dir: &Path) {
    if is_default(run_dir) && fs::read_link(LINK).is_ok_and(|target| target == Path::new(TARGET)) {
        // Ignore the error, because a link without a target does no harm.
        let _ = fs::remove_file(LINK);
    }
}

fn create(link: &Path) -> io::Result<()> {
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    match fs::symlink_metadata(link).map(|file| file.file_type()) {
        // A bind mount of an earlier release may have created the directory.
        Ok(kind) if kind.is_dir() => fs::remove_dir(link)?,
        Ok(kind) if kind.is_socket() && UnixStream::connect(link).is_err_and(is_refused) => fs::remove_file(link)?,
        Ok(_) => return Ok(()),
        Err(_) => {}
    }
    symlink(TARGET, link)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn link_replaces_only_an_empty_directory_or_a_dead_socket() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("empty")).unwrap();
        fs::create_dir_all(at("filled/file")).unwrap();
        drop(UnixListener::bind(at("dead")).unwrap());
        let _engine = UnixListener::bind(at("used")).unwrap();
        symlink("podman/podman.sock", at("foreign")).unwrap();
        let is_linked = |name| {
            let _ = create(&at(name));
            fs::read_link(at(name)).is_ok_and(|target| target == Path::new(TARGET))
        };
        assert_eq!(["missing", "empty", "dead"].map(is_linked), [true; 3]);
        assert_eq!(["filled", "used", "foreign"].map(is_linked), [false; 3]);
    }
}
