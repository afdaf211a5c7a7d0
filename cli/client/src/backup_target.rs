//! `skep backup-target`: manages the places that get the snapshots of volumes and the state of the swarm.

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Subcommand};
use rustix::fs::{FileType, OFlags};
use serde_json::json;
use skep_proto::model::backup::NODES;
use skep_proto::model::mount::clean_path;
use skep_proto::pb::{self, BackupTargetMode};
use skep_wire::backup::{S3Credentials, S3Location, new_recovery_key};
use tonic::Code;

use crate::connect::Daemon;
use crate::error::{all, usage};
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::key_file::{read_key, read_small};
use crate::list::ListFlags;
use crate::output::{now, print, print_exact, print_to_stderr};
use crate::volume::snapshot::age;

/// The subcommands of `backup-target`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TargetCommand {
    /// Test and add a target, or give an existing one new credentials
    Add(NewTargetFlags),
    /// Print the recovery key of a target; the audit log records this
    Key {
        /// Name of the target
        name: String,
    },
    /// List targets
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Let a restored swarm write to a target, in place of the former swarm
    Resume {
        /// Name of the target
        name: String,
    },
    /// Stop using targets; the files in a bucket or folder stay
    #[command(visible_alias = "remove")]
    Rm {
        /// Remove it even if volumes have snapshots in no other target
        #[arg(short, long)]
        force: bool,
        /// Names of targets
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

/// Flags of `backup-target add`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NewTargetFlags {
    /// Name of the target
    name: String,
    /// s3://HOST/BUCKET[/FOLDER], the path of a folder that all nodes share, or "nodes"
    target: String,
    #[command(flatten)]
    access: CredentialFlags,
    /// Use the text in this file as the recovery key, instead of a new one
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Let the daily checks read all stored data once in this many days (default: 30)
    #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..))]
    check_days: Option<u32>,
    /// Print only the recovery key and warnings
    #[arg(short, long)]
    quiet: bool,
}

/// The flags that give access to a bucket.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct CredentialFlags {
    /// File with the keys for S3, in one of AWS's forms (default: AWS_* variables, or ~/.aws/credentials)
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Profile in the file with the credentials
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
}

const COLUMNS: [Column; 6] = [
    Column { header: "NAME", field: "Name" },
    Column { header: "TARGET", field: "Target" },
    Column { header: "STATUS", field: "Status" },
    Column { header: "VOLUMES", field: "Volumes" },
    Column { header: "STATE SAVED", field: "StateSaved" },
    Column { header: "ERROR", field: "Error" },
];

impl CredentialFlags {
    /// Returns the stored form of a target's location, and its secrets without the recovery key.
    pub(crate) fn resolve(&self, text: &str) -> anyhow::Result<(String, pb::BackupSecrets)> {
        if !S3Location::is_url(text) {
            return match text {
                NODES => Ok((NODES.to_owned(), pb::BackupSecrets::default())),
                _ if text.starts_with('/') => Ok((clean_path(text), pb::BackupSecrets::default())),
                _ => Err(usage("failed to use the target: write s3://HOST/BUCKET, an absolute path, or nodes")),
            };
        }
        let credentials = match &self.credentials {
            Some(path) => {
                let file = read_small(path).with_context(|| format!("read {}", path.display()))?;
                S3Credentials::parse(&file, self.profile.as_deref())
            }
            None => S3Credentials::from_environment(self.profile.as_deref()),
        };
        let credentials = credentials.context("use the target")?;
        let location = S3Location::parse(text, &credentials).context("use the target")?.to_string();
        let secrets = pb::BackupSecrets {
            recovery_key: String::new(),
            access_key: credentials.access_key.clone(),
            secret_key: credentials.secret_key.clone(),
            session_token: credentials.session_token.unwrap_or_default(),
        };
        Ok((location, secrets))
    }
}

/// Runs a `backup-target` command.
pub(crate) async fn run(daemon: &Daemon, command: TargetCommand) -> anyhow::Result<()> {
    match command {
        TargetCommand::Add(flags) => add(daemon, &flags).await?,
        TargetCommand::Key { name } => print_stored_key(daemon, &name).await?,
        TargetCommand::Ls(flags) => list(daemon, &flags).await?,
        TargetCommand::Resume { name } => {
            daemon.backups().resume_backup_target(pb::BackupTargetRequest { name: name.clone(), force: false }).await?;
            print(&format!("{name}\n"))?;
        }
        TargetCommand::Rm { force, names } => {
            let mut errors = Vec::new();
            for name in names {
                match daemon.backups().remove_backup_target(pb::BackupTargetRequest { name: name.clone(), force }).await
                {
                    Ok(_) => print(&format!("{name}\n"))?,
                    Err(status) => errors.push(status.into()),
                }
            }
            all(errors)?;
        }
    }
    Ok(())
}

async fn add(daemon: &Daemon, flags: &NewTargetFlags) -> anyhow::Result<()> {
    let NewTargetFlags { name, key_file, check_days, .. } = flags;
    let (location, secrets) = flags.access.resolve(&flags.target)?;
    let is_temporary = !secrets.session_token.is_empty();
    let key = key_file.as_deref().map_or_else(|| Ok(new_recovery_key()), read_key)?;
    let is_generated = key_file.is_none();
    let mut request = pb::AddBackupTargetRequest {
        name: name.clone(),
        location,
        secrets: Some(pb::BackupSecrets { recovery_key: key.clone(), ..secrets }),
        keeps_key: is_generated,
        // The user must have a new key before anything is encrypted with it.
        only_tests: is_generated,
        check_days: *check_days,
    };
    let mut added = send(daemon, flags, &request).await?;
    let has_new_key = is_generated && added.is_new;
    if has_new_key {
        print_new_key(name, &key)?;
        request.keeps_key = false;
    }
    if request.only_tests {
        request.only_tests = false;
        added = send(daemon, flags, &request).await?;
    }
    // The shell has emptied the file in which the same command line has once saved the key.
    if is_generated && !has_new_key && is_output_an_emptied_file() {
        print_stored_key(daemon, name).await?;
    }
    if is_temporary {
        added.warnings.push("the credentials have a session token, so the backups fail when it expires".to_owned());
    }
    added.warnings.iter().try_for_each(|warning| print_to_stderr(&format!("WARNING: {warning}")))?;
    if flags.quiet {
        return Ok(());
    }
    if has_new_key {
        print_to_stderr(
            "\nStore this recovery key now, away from the swarm. After the loss of all managers, the backups\n\
             cannot be read without it.\n",
        )?;
    }
    print_to_stderr(&match added.is_new || has_new_key {
        true => format!("Added target {name}. The first snapshots begin now; `skep backup-target ls` shows them."),
        false => format!("Target {name} exists and works. It keeps its recovery key: `skep backup-target key {name}`."),
    })
}

async fn send(
    daemon: &Daemon,
    flags: &NewTargetFlags,
    request: &pb::AddBackupTargetRequest,
) -> anyhow::Result<pb::AddedBackupTarget> {
    let status = match daemon.backups().add_backup_target(request.clone()).await {
        Ok(added) => return Ok(added.into_inner()),
        Err(status) => status,
    };
    let is_unsure = matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal);
    if let Some(secrets) = request.secrets.as_ref().filter(|_| is_unsure && flags.key_file.is_none()) {
        print_to_stderr(&format!(
            "If this command has added target {} despite the error, its recovery key is {}",
            flags.name, secrets.recovery_key
        ))?;
    }
    if let Some(doubt) = S3Location::doubt(&flags.target).filter(|_| status.code() == Code::FailedPrecondition) {
        print_to_stderr(&format!("NOTICE: {doubt}"))?;
    }
    Err(status.into())
}

/// Prints a generated key.
fn print_new_key(name: &str, key: &str) -> anyhow::Result<()> {
    let printed = print(&format!("{key}\n"));
    let files = rustix::fs::fstat(io::stdout()).ok().zip(rustix::fs::stat("/dev/null").ok());
    let is_discarded = files.is_some_and(|(output, null)| output.st_rdev == null.st_rdev);
    if is_discarded {
        return print_to_stderr(&format!("The recovery key of target {name} is {key}"));
    }
    printed.map_err(|_| anyhow::anyhow!("add backup target {name}: its recovery key cannot be written to the output"))
}

fn is_output_an_emptied_file() -> bool {
    let is_empty_file =
        |it: rustix::fs::Stat| FileType::from_raw_mode(it.st_mode) == FileType::RegularFile && it.st_size == 0;
    let appends = rustix::fs::fcntl_getfl(io::stdout()).is_ok_and(|flags| flags.contains(OFlags::APPEND));
    !appends && rustix::fs::fstat(io::stdout()).is_ok_and(is_empty_file)
}

async fn print_stored_key(daemon: &Daemon, name: &str) -> anyhow::Result<()> {
    let request = pb::BackupTargetRequest { name: name.to_owned(), force: false };
    print_exact(&format!("{}\n", daemon.backups().get_recovery_key(request).await?.into_inner().key))
}

/// Shows the key of the automatic target to a person, if only the single manager has it. The key does not exist
/// before the second node, and the user of a joining worker may not read it. So a deploy is the first occasion.
pub(crate) async fn offer_key(daemon: &Daemon) -> anyhow::Result<()> {
    // Some CI systems give their commands a terminal, and keep its output.
    let has_person = io::stdin().is_terminal() && io::stderr().is_terminal() && std::env::var_os("CI").is_none();
    if !has_person {
        return Ok(());
    }
    let listed = daemon.backups().list_backup_targets(pb::ListBackupTargetsRequest {}).await;
    if !listed.is_ok_and(|reply| reply.get_ref().targets.iter().any(|it| it.is_key_at_risk)) {
        return Ok(());
    }
    let request = pb::BackupTargetRequest { name: NODES.to_owned(), force: false };
    // Only an admin gets the key.
    let Ok(reply) = daemon.backups().get_recovery_key(request).await else { return Ok(()) };
    print_to_stderr(&format!(
        "NOTICE: other nodes keep encrypted snapshots of each volume, and only the manager has their recovery key; \
         store it outside the swarm: {}",
        reply.into_inner().key
    ))
}

async fn list(daemon: &Daemon, flags: &ListFlags) -> anyhow::Result<()> {
    let filters = flags.filters(&["name"])?;
    let targets = daemon.backups().list_backup_targets(pb::ListBackupTargetsRequest {}).await?.into_inner().targets;
    let volumes = daemon.backups().list_volume_backups(pb::ListVolumeBackupsRequest {}).await?.into_inner().volumes;
    let rows = targets.iter().filter(|it| filters.is_prefix("name", &it.name)).map(|it| row(it, &volumes)).collect();
    flags.show(&Listing { columns: &COLUMNS, rows, id_field: "Name" })
}

fn row(target: &pb::BackupTarget, volumes: &[pb::VolumeBackup]) -> Row {
    let statuses = volumes.iter().filter_map(|it| Some((&it.volume, it.status(&target.name)?)));
    let wanted: Vec<_> = statuses.filter(|(_, status)| status.is_wanted()).collect();
    let is_current = |it: &pb::RepositoryStatus| it.has_snapshot() && it.error.is_empty() && it.overdue_at > now().0;
    let saved = wanted.iter().filter(|(_, status)| is_current(status)).count();
    let state = target.state.clone().unwrap_or_default();
    let mut errors = wanted.iter().flat_map(|(volume, it)| [(volume, &it.error), (volume, &it.check_error)]);
    let error =
        errors.find(|(_, error)| !error.is_empty()).map_or(state.error, |(volume, error)| format!("{volume}: {error}"));
    Row::new(json!({
        "Name": target.name,
        "Target": target.location,
        "Folder": target.prefix,
        "CheckDays": target.check_parts(),
        "Status": match target.mode() {
            BackupTargetMode::ReadOnly if target.is_automatic() => "resting",
            BackupTargetMode::Active if target.is_automatic() && wanted.is_empty() => "ok",
            BackupTargetMode::ReadOnly => "read-only",
            BackupTargetMode::Trial => "trial",
            BackupTargetMode::Active if !error.is_empty() => "failing",
            BackupTargetMode::Active if saved < wanted.len() || state.saved_at == 0 => "behind",
            BackupTargetMode::Active => "ok",
        },
        "Volumes": format!("{saved}/{}", wanted.len()),
        "StateSaved": age(state.saved_at),
        "Error": if target.is_dormant() { "" } else { &error },
    }))
}
