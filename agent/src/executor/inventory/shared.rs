//! Identifies directories on network and FUSE filesystems. Two nodes get the same id only if they see
//! the same directory, so the id proves that the storage is shared.
#![expect(clippy::disallowed_methods, reason = "driver: reads filesystems that can hang, on separate threads")]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, io, thread};

use parking_lot::Mutex;
use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;
use skep_engine::volume::{Fingerprints, MountEntry, Volumes, data_id};
use skep_proto::model::data_mark::DataId;
use uuid::Uuid;

use super::source::{Sighting, Source};

/// Time for which a report waits for a file server. After that, it uses the previous answer.
const ANSWER_WAIT: Duration = Duration::from_millis(500);

/// The extended attribute with the random token of a directory.
const TOKEN: &str = "user.skep.id";

/// The errors of a filesystem that has no token for this node, and will not accept one.
const REFUSALS: [Errno; 7] =
    [Errno::NOTSUP, Errno::NOSYS, Errno::PERM, Errno::ACCESS, Errno::ROFS, Errno::NODATA, Errno::RANGE];

/// Returns the id of a directory on shared storage.
pub(super) fn shared_id(dir: &Path, mount: &MountEntry, fingerprints: &Fingerprints) -> io::Result<DataId> {
    if let Some((server, path)) = place_on_server(dir, mount) {
        return Ok(data_id(&[server.as_bytes(), path.as_os_str().as_encoded_bytes()]));
    }
    match token(dir) {
        // A copy can carry the token along, but it has another inode.
        Ok(token) => Ok(data_id(&[&token, &fs::metadata(dir)?.ino().to_le_bytes()])),
        Err(error) if REFUSALS.contains(&error) => fingerprints.of_location(dir),
        Err(error) => Err(error.into()),
    }
}

/// Returns the server of a directory and its path there, if the mount names another machine.
fn place_on_server(dir: &Path, mount: &MountEntry) -> Option<(String, PathBuf)> {
    let (server, export) = match mount.source.strip_prefix("//") {
        Some(share) => share.split_once('/')?,
        None => mount.source.split_once(":/")?,
    };
    let server = server.to_ascii_lowercase();
    let host = server.rsplit('@').next()?;
    let address = |text: &str| text.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let is_own = |text: &str| text.starts_with("localhost") || address(text).is_some_and(|it| it.is_loopback());
    let without_port = host.rsplit_once(':').map_or(host, |(host, _)| host);
    if host.is_empty() || server.contains('/') || is_own(host) || is_own(without_port) {
        return None;
    }
    let parts = [Path::new(export), &mount.root, dir.strip_prefix(&mount.point).ok()?];
    Some((server, parts.into_iter().flatten().filter(|part| *part != "/").collect()))
}

/// Returns the token of a directory. The first node that asks creates it.
fn token(dir: &Path) -> Result<Vec<u8>, Errno> {
    let read = || {
        let mut value = [0; 64];
        getxattr(dir, TOKEN, &mut value[..]).map(|length| value[..length].to_vec())
    };
    match read() {
        Err(Errno::NODATA) => match setxattr(dir, TOKEN, Uuid::new_v4().to_string().as_bytes(), XattrFlags::CREATE) {
            Ok(()) | Err(Errno::EXIST) => read(),
            Err(error) => Err(error),
        },
        found => found,
    }
}

/// Reads marks on shared storage, with at most one thread for each mount. The key is the mount's id.
#[derive(Debug, Default)]
pub(super) struct SharedProbes(Arc<Mutex<BTreeMap<u64, MountProbe>>>);

#[derive(Debug, Default)]
struct MountProbe {
    is_running: bool,
    answers: BTreeMap<String, Sighting>,
}

impl SharedProbes {
    /// Returns the newest answers for sources on shared storage. Does not wait for a mount that has
    /// not answered the previous call.
    pub(super) fn look(&self, volumes: &Volumes, sources: Vec<(String, Source)>) -> BTreeMap<String, Sighting> {
        let mut groups: BTreeMap<u64, Vec<(String, Source)>> = BTreeMap::new();
        for (name, source) in sources {
            groups.entry(source.mount.as_ref().map_or(0, |mount| mount.id)).or_default().push((name, source));
        }
        let (running, ended) = mpsc::channel::<()>();
        let mut probes = self.0.lock();
        probes.retain(|id, probe| probe.is_running || groups.contains_key(id));
        for (id, group) in &groups {
            let probe = probes.entry(*id).or_default();
            if !probe.is_running {
                probe.is_running = self.start(*id, group.clone(), volumes.clone(), running.clone()).is_ok();
            }
        }
        drop((probes, running));
        // The channel closes when the last of the new threads ends.
        let _ = ended.recv_timeout(ANSWER_WAIT);
        let probes = self.0.lock();
        let names = groups.into_iter().flat_map(|(id, group)| group.into_iter().map(move |(name, _)| (id, name)));
        names.filter_map(|(id, name)| probes.get(&id)?.answers.get(&name).map(|seen| (name, *seen))).collect()
    }

    fn start(
        &self,
        id: u64,
        group: Vec<(String, Source)>,
        volumes: Volumes,
        running: mpsc::Sender<()>,
    ) -> io::Result<()> {
        let probes = Arc::clone(&self.0);
        let read = move || {
            let answers = group.into_iter().filter_map(|(name, source)| Some((name, source.look(&volumes)?))).collect();
            probes.lock().insert(id, MountProbe { is_running: false, answers });
            drop(running);
        };
        thread::Builder::new().name("shared-data".to_owned()).spawn(read).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_another_machine_locates_a_directory() {
        let table = [
            ("nas:/export", "/", Some(("nas", "export/db"))),
            ("NAS:/export/", "/", Some(("nas", "export/db"))),
            ("nas:/", "/export", Some(("nas", "export/db"))),
            ("//nas/share", "/sub", Some(("nas", "share/sub/db"))),
            ("[fd00::1]:/export", "/", Some(("[fd00::1]", "export/db"))),
            ("10.0.0.1:6789,10.0.0.2:6789:/", "/", Some(("10.0.0.1:6789,10.0.0.2:6789", "db"))),
            ("localhost:/gluster", "/", None),
            ("ann@127.0.0.1:/home", "/", None),
            ("127.0.0.1:6789:/", "/", None),
            ("[::1]:/export", "/", None),
            ("//localhost/share", "/", None),
            (":/export", "/", None),
            ("/disk1:/disk2", "/", None),
            ("/srv/pool", "/", None),
        ];
        for (source, root, expected) in table {
            let (root, point, filesystem) = (root.into(), "/mnt".into(), "nfs".into());
            let mount = MountEntry { id: 1, root, point, filesystem, source: source.into() };
            let expected = expected.map(|(server, path)| (server.to_owned(), PathBuf::from(path)));
            assert_eq!(place_on_server(Path::new("/mnt/db"), &mount), expected, "{source}");
        }
    }
}
