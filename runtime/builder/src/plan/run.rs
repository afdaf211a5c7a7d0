//! Plans `RUN` and its mounts.

use std::collections::BTreeMap;

use super::copy::file_name;
use super::mode::octal;
use super::stage::{StagePlanner, with_shell};
use super::{CacheSharing, FileSource, MountAccess, RunMount, RunNetwork, RunStep, StepAction};
use crate::dockerfile::{Checked, CommandForm, Heredoc, Statement, Variables, mount_fields, parse_bool, quoted};

/// The arguments that commands see without `ARG`, in upper and lower case.
const PROXY_ARGS: [&str; 5] = ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "NO_PROXY", "ALL_PROXY"];

/// Returns the step and its text for the history.
pub(super) fn plan(
    stage: &StagePlanner<'_>,
    statement: &Statement,
    command: &CommandForm,
) -> Checked<(StepAction, String)> {
    let flags = &statement.flags;
    if flags.get("device").is_some() {
        return Err("RUN --device is not supported, because builds get no devices; remove the flag".to_owned());
    }
    let (mut mounts, mut env, mut agents) = (Vec::new(), stage.variables.visible.clone(), 0);
    for text in flags.all("mount") {
        let mount = MountFields::parse(stage, text)?.into_mount(agents)?;
        stage.scope.budget.spend(mount.target().map_or(0, str::len))?;
        if let RunMount::Ssh { target, .. } = &mount {
            agents += 1;
            if env.get("SSH_AUTH_SOCK").is_none() {
                env.set("SSH_AUTH_SOCK", target);
            }
        }
        mounts.push(mount);
    }
    let args = with_shell(&stage.image.config.shell, &with_heredocs(command, &statement.heredocs, &mut mounts));
    if args.is_empty() {
        return Err("RUN has no command; write RUN COMMAND".to_owned());
    }
    mounts.sort_by(|one, two| one.target().cmp(&two.target()));
    let network = match flags.get("network") {
        None | Some("default") => RunNetwork::Default,
        Some("none") => RunNetwork::None,
        Some("host") => RunNetwork::Host,
        Some(other) => return Err(format!("--network must be default, none or host, not {}", quoted(other))),
    };
    let insecure = match flags.get("security") {
        None | Some("sandbox") => false,
        Some("insecure") => true,
        Some(other) => return Err(format!("--security must be sandbox or insecure, not {}", quoted(other))),
    };
    let declared = stage.variables.declared.pairs();
    let declared: Vec<_> = declared.map(|(name, _)| format!("{name}={} ", env.get(name).unwrap_or_default())).collect();
    let count = if declared.is_empty() { String::new() } else { format!("|{} ", declared.len()) };
    let history = format!("RUN {count}{}{} # buildkit", declared.concat(), args.join(" "));
    let proxy_env = proxy_env(&stage.scope.options.build_args, &env);
    let (env, user, working_dir) = (env.assignments(), stage.user(), stage.absolute(""));
    Ok((StepAction::Run(RunStep { args, env, proxy_env, user, working_dir, mounts, network, insecure }), history))
}

/// Adds the heredocs to a command. A heredoc that stands alone is the command.
fn with_heredocs(command: &CommandForm, heredocs: &[Heredoc], mounts: &mut Vec<RunMount>) -> CommandForm {
    let CommandForm::Shell(line) = command else { return command.clone() };
    CommandForm::Shell(match heredocs {
        [script] if script.marker == *line && script.content().starts_with("#!") => {
            let target = format!("/dev/pipes/{}", file_name(&script.name));
            mounts.push(RunMount::Script { target: target.clone(), content: script.content() });
            target
        }
        [script] if script.marker == *line => script.content(),
        _ => Heredoc::join(line, heredocs),
    })
}

fn proxy_env(build_args: &BTreeMap<String, String>, env: &Variables) -> Vec<String> {
    let mut proxies = Variables::default();
    for (name, value) in build_args {
        let upper = name.to_ascii_uppercase();
        if PROXY_ARGS.contains(&upper.as_str()) && !value.is_empty() {
            for name in [upper, name.to_ascii_lowercase()].iter().filter(|name| env.get(name).is_none()) {
                proxies.set(name, value);
            }
        }
    }
    proxies.assignments()
}

/// The expanded options of one `--mount` that were not used yet.
struct MountFields<'a> {
    stage: &'a StagePlanner<'a>,
    values: BTreeMap<String, String>,
    read_only: Option<bool>,
}

impl<'a> MountFields<'a> {
    fn parse(stage: &'a StagePlanner<'a>, text: &str) -> Checked<Self> {
        let (mut values, mut read_only) = (BTreeMap::new(), None);
        for (key, written) in mount_fields(text) {
            let value = stage.expander().word(written)?;
            match key.as_str() {
                "ro" | "readonly" => read_only = Some(parse_bool(&key, &value)?),
                "rw" | "readwrite" => read_only = Some(!parse_bool(&key, &value)?),
                "dst" | "destination" => _ = values.insert("target".to_owned(), value),
                "src" => _ = values.insert("source".to_owned(), value),
                "from" => _ = values.insert(key, written.to_owned()),
                _ => _ = values.insert(key, value),
            }
        }
        Ok(Self { stage, values, read_only })
    }

    /// Returns the mount. `agents` is the number of earlier SSH mounts in the instruction.
    fn into_mount(mut self, agents: usize) -> Checked<RunMount> {
        let kind = self.take("type").unwrap_or_else(|| "bind".to_owned()).to_ascii_lowercase();
        let (id, written) = (self.take("id"), self.take("target"));
        let target = self.stage.absolute(written.as_deref().unwrap_or_default());
        let mount = match kind.as_str() {
            "bind" => {
                let (from, source) = self.source(FileSource::Context);
                RunMount::Bind { target, from, source, read_only: self.read_only.unwrap_or(true) }
            }
            "cache" => self.cache(id.unwrap_or_else(|| target.clone()), target)?,
            "tmpfs" => RunMount::Tmpfs {
                target,
                size_bytes: self.value("size", "a size such as 64m", skep_common::size::parse)?,
            },
            "secret" => self.secret(id, written.and(Some(target)))?,
            "ssh" => RunMount::Ssh {
                id: id.unwrap_or_else(|| "default".to_owned()),
                target: if written.is_some() { target } else { format!("/run/buildkit/ssh_agent.{agents}") },
                required: self.required()?,
                access: self.access(0o600)?,
            },
            _ => {
                return Err(format!("the mount type must be bind, cache, tmpfs, secret or ssh, not {}", quoted(&kind)));
            }
        };
        if let Some(key) = self.values.keys().next() {
            return Err(format!("a mount of the type {kind} has no option {}", quoted(key)));
        }
        if mount.target() == Some("/") {
            return Err("a mount cannot replace /; give it another place with target=PATH".to_owned());
        }
        Ok(mount)
    }

    fn cache(&mut self, id: String, target: String) -> Checked<RunMount> {
        let sharing = self.value("sharing", "shared, private or locked", |it| match it.to_ascii_lowercase().as_str() {
            "shared" => Some(CacheSharing::Shared),
            "private" => Some(CacheSharing::Private),
            "locked" => Some(CacheSharing::Locked),
            _ => None,
        });
        let id = match self.stage.scope.options.build_args.get("BUILDKIT_CACHE_MOUNT_NS") {
            Some(namespace) => format!("{namespace}/{id}"),
            None => id,
        };
        let (from, source) = self.source(FileSource::Scratch);
        let (sharing, read_only) = (sharing?.unwrap_or(CacheSharing::Shared), self.read_only.unwrap_or(false));
        Ok(RunMount::Cache { target, id, sharing, from, source, read_only, access: self.access(0o755)? })
    }

    fn secret(&mut self, id: Option<String>, mut target: Option<String>) -> Checked<RunMount> {
        let id = self.take("source").or(id).or(target.as_deref().map(file_name));
        let (id, env) = (id.ok_or("the secret mount has no name; add id=NAME")?, self.take("env"));
        if env.is_none() && target.is_none() {
            target = Some(format!("/run/secrets/{}", file_name(&id)));
        }
        Ok(RunMount::Secret { id, target, env, required: self.required()?, access: self.access(0o400)? })
    }

    fn source(&mut self, default: FileSource) -> (FileSource, String) {
        let from = self.stage.source(self.take("from").as_deref()).unwrap_or(default);
        let path = self.stage.source_path(&from, &self.take("source").unwrap_or_default());
        (from, path)
    }

    fn access(&mut self, default_mode: u32) -> Checked<MountAccess> {
        Ok(MountAccess {
            uid: self.value("uid", "a number", |it| it.parse().ok())?.unwrap_or(0),
            gid: self.value("gid", "a number", |it| it.parse().ok())?.unwrap_or(0),
            mode: self.value("mode", "an octal number such as 0440", octal)?.unwrap_or(default_mode),
        })
    }

    fn required(&mut self) -> Checked<bool> {
        self.values.remove("required").map_or(Ok(false), |value| parse_bool("required", &value))
    }

    fn take(&mut self, key: &str) -> Option<String> {
        self.values.remove(key).filter(|value| !value.is_empty())
    }

    fn value<T>(&mut self, key: &str, form: &str, parse: fn(&str) -> Option<T>) -> Checked<Option<T>> {
        let Some(text) = self.values.remove(key) else { return Ok(None) };
        parse(&text).map(Some).ok_or_else(|| format!("the mount option {key} must be {form}, not {}", quoted(&text)))
    }
}
