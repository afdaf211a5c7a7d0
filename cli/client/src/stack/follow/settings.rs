//! Turns the flags of `stack follow` into settings. It reads the env files and the token on this machine.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::{env, fs, io};

use anyhow::{Context, ensure};
use clap::Args;
use skep_common::text::decode;
use skep_compose::{LoadOptions, ProjectFiles, check_env_files};
use skep_proto::model::Allowance;
use skep_proto::model::follow::COMMIT_VARIABLE;
use skep_proto::pb;
use skep_wire::registry::registry_name;

use crate::build::{SecretSource, parse_secret, read_secret};
use crate::error::usage;
use crate::login::stored_credentials;
use crate::output::print_to_stderr;

/// The follower sets these variables for each deploy.
const OWN_VARIABLES: [&str; 2] = ["COMPOSE_PROJECT_NAME", COMMIT_VARIABLE];

/// The flags that a follower stores.
#[derive(Args, Clone, Debug, Default, PartialEq)]
#[group(id = "settings")]
pub(super) struct SettingFlags {
    /// Compose file in the repository; later files override earlier ones (default: compose.yaml)
    #[arg(short = 'c', long = "compose-file", value_name = "FILE", value_delimiter = ',')]
    files: Vec<String>,
    /// File on this machine with the values of variables; it is stored, and counts as .env of the project
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Add the services of this profile
    #[arg(long = "profile", value_name = "PROFILE")]
    profiles: Vec<String>,
    /// Also remove the services that were added by hand, or that an earlier deploy has kept without their files
    #[arg(long)]
    prune: bool,
    /// Route of a repository that has a Dockerfile and no Compose file; '' removes it
    #[arg(long, value_name = "HOST[:PORT]")]
    http: Option<String>,
    /// Query the registry to resolve image names to digests (default: always)
    #[arg(long, value_parser = ["always", "changed", "never"])]
    resolve_image: Option<String>,
    /// Let services use something outside of their stack, such as domain=HOST, as in `skep token create`
    #[arg(long, value_name = "EXCEPTION", value_delimiter = ',')]
    allow: Vec<Allowance>,
    /// Allow the hosts below this wildcard, and give them one certificate, which needs an NS record; '' ends the sharing
    #[arg(long, value_name = "*.DOMAIN")]
    pub(super) wildcard: Option<String>,
    /// Confine the stacks: their code is nobody on the nodes, and reaches no port there (default: true for a new
    /// follower)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    confine: Option<bool>,
    /// Put all routes behind the passwords in this secret; '' removes them
    #[arg(long, value_name = "SECRET")]
    basic_auth: Option<String>,
    /// Let this service approve the requests of all routes; '' removes it
    #[arg(long, value_name = "SERVICE:PORT/PATH")]
    forward_auth: Option<String>,
    /// Token for a private repository, with the id GIT_AUTH_TOKEN or GIT_AUTH_HEADER
    #[arg(long, value_name = "id=ID[,src=FILE|,env=NAME]")]
    secret: Option<String>,
    /// Store your login for this registry, for the images of the services and builds
    #[arg(long, value_name = "REGISTRY")]
    registry_auth: Vec<String>,
    /// Maximum number of previews (default: 10)
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    max_previews: Option<u32>,
    /// Store the current key of the SSH server in place of that of the first contact
    #[arg(long)]
    pub(super) accept_host_key: bool,
}

impl SettingFlags {
    /// Returns the settings that lists may show. Without an address, they have no `url`.
    pub(super) fn spec(&self, address: &str) -> pb::FollowSpec {
        let (url, fragment) = address.split_once('#').unwrap_or((address, ""));
        let (branch, folder) = fragment.split_once(':').unwrap_or((fragment, ""));
        // Who names a host has allowed it.
        let host = self.http.iter().filter_map(|it| it.split([':', ',', '/', '=']).next());
        let domain = host.filter(|it| !it.is_empty() && !it.contains('$')).map(|it| format!("domain={it}"));
        pb::FollowSpec {
            url: url.to_owned(),
            branch: branch.trim_start_matches("refs/heads/").to_owned(),
            folder: folder.to_owned(),
            compose_files: self.files.clone(),
            profiles: self.profiles.clone(),
            prune: self.prune,
            allowed: self.allow.iter().map(ToString::to_string).chain(domain).collect(),
            max_previews: self.max_previews.unwrap_or(0),
            resolve_image: self.resolve_image.clone().unwrap_or_default(),
            confine: self.confine,
            basic_auth: self.basic_auth.clone(),
            forward_auth: self.forward_auth.clone(),
            wildcard: self.wildcard.clone(),
            http: self.http.clone(),
        }
    }

    /// Reads the env files, the token and the logins, and prints the notices about them.
    pub(super) fn secrets(&self) -> anyhow::Result<pb::FollowerSecrets> {
        let mut secrets = pb::FollowerSecrets::default();
        for path in &self.env_files {
            secrets.env_files.push(fs::read(path).with_context(|| format!("read {}", path.display()))?);
        }
        secrets.env_sources = env_sources(&self.env_files, &secrets.env_files)?;
        if let Some((id, source)) = self.secret.as_deref().map(parse_secret).transpose()? {
            let place = match id.as_str() {
                "GIT_AUTH_TOKEN" => &mut secrets.git_token,
                "GIT_AUTH_HEADER" => &mut secrets.git_header,
                _ => {
                    return Err(usage(
                        "failed to use --secret: write id=GIT_AUTH_TOKEN, and give others in --env-file",
                    ));
                }
            };
            *place = read_token(&id, &source)?;
        }
        for server in &self.registry_auth {
            let registry = registry_name(server)?;
            let pb::RegistryCredentials { username, password, identity_token } = stored_credentials(&registry)?
                .with_context(|| format!("find your login for {registry}; run `skep login {registry}`"))?;
            secrets.registry_logins.insert(registry, pb::RegistryLogin { username, password, identity_token });
        }
        Ok(secrets)
    }
}

fn read_token(id: &str, source: &SecretSource) -> anyhow::Result<String> {
    let is_unset = matches!(source, SecretSource::File(path) if path == Path::new(id) && !path.exists());
    ensure!(!is_unset, "read the token: the variable {id} is not set; export it, or add src=FILE");
    let token = decode(&read_secret(id, source)?).exact().context("read the token")?.trim().to_owned();
    ensure!(!token.is_empty(), "read the token: {id} is empty; give it the token");
    ensure!(!token.contains(char::is_control), "read the token: {id} has several lines; leave only the token");
    Ok(token)
}

/// The env files by their absolute paths. A pipe can be read only once.
struct GivenFiles<'a>(BTreeMap<String, &'a [u8]>);

impl ProjectFiles for GivenFiles<'_> {
    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        self.0.get(path).map(|bytes| bytes.to_vec()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn time_zone_rule(&self, name: &str) -> Result<String, String> {
        Err(format!("use the time zone {name} in an env file"))
    }
}

/// Checks the env files as a deploy would. Returns the name of each, and what it takes from the shell.
fn env_sources(paths: &[PathBuf], contents: &[Vec<u8>]) -> anyhow::Result<Vec<pb::EnvFileSource>> {
    let here = env::current_dir().context("find the working directory")?.to_string_lossy().into_owned();
    let names = Vec::from_iter(paths.iter().map(|path| skep_compose::absolute_path(&here, &path.to_string_lossy())));
    let files = GivenFiles(names.iter().cloned().zip(contents.iter().map(Vec::as_slice)).collect());
    let environment = BTreeMap::from(OWN_VARIABLES.map(|name| (name.to_owned(), "x".to_owned())));
    let mut all = LoadOptions { env_files: names.clone(), working_directory: here, environment, ..Default::default() };
    let mut sources = Vec::new();
    for ((path, name), content) in paths.iter().zip(names).zip(contents) {
        let text = decode(content).lossy;
        let used = used_names(&text).filter(|name| !OWN_VARIABLES.contains(name) && !is_set_in(contents, name));
        let shell = BTreeMap::from_iter(used.filter_map(|name| Some((name.to_owned(), env::var(name).ok()?))));
        let alone = LoadOptions { env_files: vec![name], environment: BTreeMap::new(), ..all.clone() };
        let mut variables = check_env_files(&alone, &files)?.0;
        variables.extend(shell.keys().filter(|name| text.lines().any(|line| line.trim() == *name)).cloned());
        all.environment.extend(shell.clone());
        sources.push(pb::EnvFileSource { name: stored_name(path), variables, shell });
    }
    if !sources.is_empty() {
        let remarks = check_env_files(&all, &files)?.1;
        super::super::files::refuse_remarks(&remarks.missing)?;
        remarks.notices.iter().try_for_each(|remark| print_to_stderr(&format!("NOTICE: {remark}")))?;
    }
    Ok(sources)
}

/// Returns whether one of these files gives a variable its own value. A shell for development must not override it.
fn is_set_in(contents: &[Vec<u8>], name: &str) -> bool {
    let sets = |line: &str| {
        let pair = line.trim().trim_start_matches("export ").split_once('=');
        pair.is_some_and(|(key, value)| key.trim() == name && !value.contains(name))
    };
    contents.iter().any(|content| decode(content).lossy.lines().any(sets))
}

/// Returns the names that follow a `$` or stand alone in their line.
fn used_names(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let starts = lines.flat_map(|line| {
        let alone = (!line.contains(['=', ':'])).then(|| line.trim_start_matches("export "));
        line.split('$').skip(1).map(|rest| rest.trim_start_matches('{')).chain(alone)
    });
    starts
        .filter_map(|rest| rest.split(|it: char| !it.is_ascii_alphanumeric() && it != '_').next())
        .filter(|it| !it.is_empty())
}

/// Returns a path below the working directory as it is, and else only the name of the file.
fn stored_name(path: &Path) -> String {
    let parts: PathBuf = path.components().filter(|part| *part != Component::CurDir).collect();
    let is_below = parts.components().all(|part| matches!(part, Component::Normal(_)));
    let name = if is_below { parts.as_os_str() } else { path.file_name().unwrap_or_default() };
    name.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_file_takes_only_the_variables_that_it_names_from_the_shell() {
        let text = "# $NO\nA=${ONE:-$TWO}/x\nTHREE\nexport FOUR\nUSER=app\nB=5$";
        assert_eq!(Vec::from_iter(used_names(text)), ["ONE", "TWO", "THREE", "FOUR"]);
    }
}
