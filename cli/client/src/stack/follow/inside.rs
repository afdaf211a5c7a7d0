//! What differs in the `stack deploy` that a follower runs: its env files, and the report on unsent files.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use anyhow::Context;
use prost::Message;
use skep_common::text::decode;
use skep_compose::{Remark, Stack};
use skep_proto::model::follow::{follow_command, quoted_name};
use skep_proto::pb;

use super::super::archive::{MountedFiles, local_files};

/// The name of the project's env file.
const DEFAULT_NAME: &str = ".env";

/// The settings of the follower that runs this command.
#[derive(Clone, Debug)]
pub(in super::super) struct FollowedDeploy(pb::FollowerInput);

impl FollowedDeploy {
    /// Reads the file that the daemon has written.
    pub(in super::super) fn read(path: &str) -> anyhow::Result<Self> {
        let bytes = fs::read(path).with_context(|| format!("read {path}"))?;
        Ok(Self(pb::FollowerInput::decode(bytes.as_slice())?))
    }

    /// Returns the variables that the env files have taken from the user's shell.
    pub(in super::super) fn shell(&self) -> impl Iterator<Item = (String, String)> {
        self.0.env_sources.iter().flat_map(|source| source.shell.clone())
    }

    /// Returns the changed variables, if nothing else differs from the release that runs.
    pub(in super::super) fn changed_variables(&self) -> &[String] {
        &self.0.changed_variables
    }

    /// Returns the stored files that count as the file at `path`. `folders` are those of the project; their parents count too.
    fn stored_at(&self, path: &Path, folders: &[&Path], is_missing: bool) -> Vec<&[u8]> {
        let files = self.0.env_files.iter().map(Vec::as_slice);
        let is_at = |name: &str| folders.iter().flat_map(|it| it.ancestors()).any(|folder| folder.join(name) == path);
        let named = Vec::from_iter(self.0.env_sources.iter().map(|it| it.name.as_str()).zip(files.clone()));
        let with = |fits: &dyn Fn(&str) -> bool| Vec::from_iter(named.iter().filter(|it| fits(it.0)).map(|it| it.1));
        match with(&is_at) {
            _ if is_at(DEFAULT_NAME) => files.collect(),
            exact if exact.is_empty() && is_missing => {
                with(&|name| name != DEFAULT_NAME && path.file_name() == Some(name.as_ref()))
            }
            exact => exact,
        }
    }

    /// Adds the stored variables to the content of a file of the commit. The files themselves stay as they
    /// are, so that no build can copy the variables into an image.
    pub(in super::super) fn overlay(
        &self,
        path: &str,
        folders: &[&Path],
        own: io::Result<Vec<u8>>,
    ) -> io::Result<Vec<u8>> {
        let is_missing =
            own.as_ref().is_err_and(|it| matches!(it.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory));
        let stored = self.stored_at(Path::new(path), folders, is_missing);
        if stored.is_empty() {
            return own;
        }
        let own = if is_missing { None } else { Some(own?) };
        Ok(Vec::from_iter(own.as_deref().into_iter().chain(stored).map(|file| decode(file).lossy)).join("\n").into())
    }

    /// Adds the way out to each remark about a missing variable or env file.
    pub(in super::super) fn advise(&self, missing: &mut [Remark]) {
        let command = follow_command(&self.0.follower);
        for remark in missing {
            if remark.message.starts_with("the file") {
                remark.message += &format!(
                    "; `{command} --env-file FILE` stores a file, which counts as .env and under its relative path"
                );
            } else if remark.message.contains("variable") {
                remark.message += &format!("; `skep stack env set {} NAME` stores one", quoted_name(&self.0.follower));
            }
        }
    }

    /// Returns a hash of the files at each mounted path whose changes do not reach the tasks.
    pub(in super::super) fn unsent_files(stack: &Stack) -> BTreeMap<String, String> {
        let hash = |source: &String| {
            let is_empty =
                !matches!(local_files(source), skep_compose::LocalFiles::Folder | skep_compose::LocalFiles::File);
            let files = (!is_empty).then_some(source).and_then(|it| MountedFiles::list(Path::new(it), &[]).ok());
            files.and_then(|files| files.fingerprint().ok()).unwrap_or_default()
        };
        stack.unsent_paths().iter().map(|(name, source)| (name.clone(), hash(source))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_files_count_as_the_default_file_and_under_their_own_names() {
        let names = ["prod.env", "api/.env", "web/.env"];
        let followed = FollowedDeploy(pb::FollowerInput {
            env_files: names.map(|name| name[..1].into()).to_vec(),
            env_sources: names.map(|name| pb::EnvFileSource { name: name.into(), ..Default::default() }).to_vec(),
            ..Default::default()
        });
        for (path, own, expected) in [
            ("/r/.env", None, Some("p\na\nw")),
            ("/r/.env", Some("dev"), Some("dev\np\na\nw")),
            ("/r/prod.env", Some("dev"), Some("dev\np")),
            ("/r/api/.env", None, Some("a")),
            ("/r/config/prod.env", None, Some("p")),
            ("/r/db/.env", Some("db"), Some("db")),
            ("/r/other.env", None, None),
            ("/r/worker/.env", None, None),
            ("/.env", Some("dev"), Some("dev\np\na\nw")),
        ] {
            let own = own.map(Vec::from).ok_or(io::ErrorKind::NotFound.into());
            assert_eq!(followed.overlay(path, &[Path::new("/r")], own).ok(), expected.map(Vec::from), "{path}");
        }
    }
}
