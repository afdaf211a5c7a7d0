//! Stores an unfinished join on disk, so that the daemon can finish it after a crash.
//!
//! The daemon writes two files before the first request to a manager, and removes them after it has
//! written `swarm.json`:
//! - `DATA/join.json` contains the addresses, and a secret by which the managers recognize this
//!   join attempt. The secret is useless after the join.
//! - `RUN/join-token` contains the join token, which may give access to the whole swarm. So this
//!   file is in the run directory, which is in memory.
//!
//! If both files exist after a restart, the daemon can always finish the join. If the token file is
//! lost, the daemon can finish the join only if a manager received the join request before the
//! restart. If no manager did, the managers refuse the join, and the daemon removes the remaining
//! files.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};
use skep_agent::identity::client::JoinOptions;
use skep_common::disk::if_exists;
use skep_proto::disk::{replace, wipe};
use skep_proto::model::{Availability, JoinAttempt};

use crate::address::NodeAddresses;
use crate::data_dir::{read_file, remove_file};

/// Content of `join.json`.
#[derive(Debug, Serialize, Deserialize)]
struct JoinFile {
    format: u32,
    attempt: Vec<u8>,
    digest: String,
    manager: String,
    listen: String,
    advertise: String,
    #[serde(default)]
    data_path: Option<std::net::IpAddr>,
    #[serde(with = "StoredAvailability")]
    availability: Availability,
}

/// The current format of `join.json`.
const FORMAT: u32 = 1;

/// Availability of the node, as stored in the file.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Availability", rename_all = "lowercase")]
enum StoredAvailability {
    Active,
    Pause,
    Drain,
}

/// Stores an unfinished join in `join.json` and `join-token`.
#[derive(Clone, Debug)]
pub(super) struct JoinStore {
    file: PathBuf,
    token: PathBuf,
}

impl JoinStore {
    pub(super) fn new(data_dir: &Path, run_dir: &Path) -> Self {
        Self { file: data_dir.join("join.json"), token: run_dir.join("join-token") }
    }

    /// Writes both files. On return, `join.json` is on disk.
    pub(super) fn write(&self, addresses: &NodeAddresses, options: &JoinOptions) -> anyhow::Result<()> {
        if let Some(token) = &options.token {
            let written = create_private(&self.token).and_then(|mut file| write!(file, "{token}"));
            written.with_context(|| format!("write {}", self.token.display()))?;
        }
        let file = JoinFile {
            format: FORMAT,
            attempt: options.attempt.to_bytes(),
            digest: options.digest.to_string(),
            manager: options.address.clone(),
            listen: addresses.listen.to_string(),
            advertise: addresses.advertise.clone(),
            data_path: addresses.data_path,
            availability: options.availability,
        };
        let text = serde_json::to_vec_pretty(&file).context("encode the join")?;
        replace(&self.file, &text, 0o600).with_context(|| format!("write {}", self.file.display()))
    }

    /// Reads an unfinished join that was stored before the daemon restarted.
    pub(super) fn read(&self) -> anyhow::Result<Option<(NodeAddresses, JoinOptions)>> {
        let Some(text) = read_file(&self.file)? else { return Ok(None) };
        let damaged = || {
            format!(
                "parse {}, which describes an interrupted join; use `skep swarm leave --force`",
                self.file.display()
            )
        };
        let file: JoinFile = serde_json::from_slice(&text).with_context(damaged)?;
        if file.format != FORMAT {
            bail!("read {}: a newer version of skep has written it (format {})", self.file.display(), file.format);
        }
        let token = read_file(&self.token)?.and_then(|text| String::from_utf8(text).ok()?.parse().ok());
        let options = JoinOptions {
            address: file.manager,
            digest: file.digest.parse().with_context(damaged)?,
            token,
            description: skep_proto::model::NodeDescription::default(),
            availability: file.availability,
            attempt: JoinAttempt::from_bytes(&file.attempt).with_context(damaged)?,
        };
        let listen = file.listen.parse().with_context(damaged)?;
        Ok(Some((NodeAddresses { listen, advertise: file.advertise, data_path: file.data_path }, options)))
    }

    /// Removes both files, because the join is finished or has failed.
    pub(super) fn forget(&self) -> anyhow::Result<()> {
        // Remove `join.json` first. Without it, a token file that is left over after a crash is
        // never used.
        remove_file(&self.file)?;
        wipe_if_present(&self.token).with_context(|| format!("wipe {}", self.token.display()))?;
        remove_file(&self.token)
    }
}

fn create_private(path: &Path) -> std::io::Result<fs::File> {
    OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(path)
}

/// Overwrites the file with zeros, if it exists. This erases the token in case the run directory is
/// on a disk instead of in memory.
fn wipe_if_present(path: &Path) -> std::io::Result<()> {
    if_exists(OpenOptions::new().write(true).open(path))?.map_or(Ok(()), |file| wipe(&file))
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{JoinToken, RootDigest, TokenSecret};

    use super::*;

    fn options() -> (NodeAddresses, JoinOptions) {
        let token = JoinToken { digest: RootDigest::of_der(b"a root"), secret: TokenSecret::new(7) }.to_string();
        let options = JoinOptions::new("10.0.0.1:2377", &token).unwrap();
        let addresses =
            NodeAddresses { listen: "0.0.0.0:2377".parse().unwrap(), advertise: "10.0.0.2".into(), data_path: None };
        (addresses, JoinOptions { availability: Availability::Drain, ..options })
    }

    #[test]
    fn state_of_a_pending_join_can_be_read_without_the_token_file() {
        let (data, run) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let store = JoinStore::new(data.path(), run.path());
        assert!(store.read().unwrap().is_none());
        let (addresses, options) = options();
        store.write(&addresses, &options).unwrap();
        let on_disk = fs::read_to_string(data.path().join("join.json")).unwrap();
        let token = options.token.unwrap().to_string();
        assert!(!on_disk.contains(token.rsplit_once('-').unwrap().1), "the token must not be on a disk");
        for with_token in [true, false] {
            let (there, read) = store.read().unwrap().unwrap();
            assert_eq!((there.listen, there.advertise), (addresses.listen, addresses.advertise.clone()));
            assert_eq!((read.address, read.digest), (options.address.clone(), options.digest));
            assert_eq!((read.availability, read.attempt), (options.availability, options.attempt));
            assert_eq!(read.token.map(|token| token.to_string()), with_token.then(|| token.clone()));
            fs::remove_file(run.path().join("join-token")).ok();
        }
    }

    #[test]
    fn removed_join_token_is_overwritten_on_disk() {
        let (data, run) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let store = JoinStore::new(data.path(), run.path());
        let (addresses, options) = options();
        store.write(&addresses, &options).unwrap();
        fs::hard_link(run.path().join("join-token"), run.path().join("link")).unwrap();
        store.forget().unwrap();
        store.forget().unwrap();
        assert!(store.read().unwrap().is_none() && !run.path().join("join-token").exists());
        assert!(fs::read(run.path().join("link")).unwrap().iter().all(|&byte| byte == 0));
    }

    #[test]
    fn error_for_a_damaged_join_file_explains_the_fix() {
        let (data, run) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let store = JoinStore::new(data.path(), run.path());
        fs::write(data.path().join("join.json"), "{").unwrap();
        assert!(store.read().unwrap_err().to_string().contains("leave --force"));
    }
}
