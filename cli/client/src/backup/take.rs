//! The `backup` command.

use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::Args;
use prost::Message as _;
use skep_proto::pb;
use skep_proto::pb::backup_part::Part;

use super::NOT_INCLUDED;
use super::file::AtomicFile;
use super::format::{FileHeader, FrameWriter};
use super::key::{Secret, derive, generate_salt};
use crate::connect::Daemon;
use crate::format::units::{counted, decimal_size};
use crate::json::id_text;
use crate::output::print;

/// Maximum size of a backup part that the client accepts, in bytes. The limit is high, because one
/// part can contain a very large object.
const PART_LEN_MAX: usize = 72 << 20;

/// Flags of `backup`.
#[derive(Args, Clone, Debug)]
pub(crate) struct BackupFlags {
    /// Encrypt with the key or passphrase in this file instead of a generated recovery key
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Replace an existing file
    #[arg(short, long)]
    force: bool,
    /// Print only the recovery key
    #[arg(short, long)]
    quiet: bool,
    /// Path of the new backup file
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

/// Saves the state of the managers in one encrypted file.
///
/// # Errors
/// If the managers do not send the whole backup, or if the disk returns an error. In both cases, no
/// file remains.
pub(crate) async fn run(daemon: &Daemon, flags: &BackupFlags) -> anyhow::Result<()> {
    let (secret, generated) = match &flags.key_file {
        Some(path) => (Secret::from_file(path)?, None),
        None => {
            let (secret, text) = Secret::generate();
            (secret, Some(text))
        }
    };
    let file = AtomicFile::create(&flags.file, flags.force)?;
    let salt = generate_salt();
    let rounds = secret.rounds();
    let key = derive(&secret, &salt, rounds);
    let header = FileHeader { rounds, salt, check: key.check };
    let writing = || format!("write the backup {}", flags.file.display());
    let mut writer = FrameWriter::begin(file, &header, &key).with_context(writing)?;
    let mut control = daemon.control().max_decoding_message_size(PART_LEN_MAX);
    let mut parts = control.get_backup(pb::Empty {}).await?.into_inner();
    let mut summary = BackupSummary::default();
    while let Some(part) = parts.message().await? {
        let is_last = matches!(part.part, Some(Part::End(_)));
        writer.add(&part.encode_to_vec(), is_last).with_context(writing)?;
        summary.record(part);
    }
    if summary.end.is_none() {
        bail!("back up the swarm: the leader did not send the whole backup; try again");
    }
    summary.bytes = writer.finish().finish()?;
    print(&summary.report(flags, generated.as_deref()))
}

/// The summary that the command prints after a backup.
#[derive(Debug, Default)]
struct BackupSummary {
    header: pb::BackupHeader,
    end: Option<pb::BackupEnd>,
    bytes: u64,
}

impl BackupSummary {
    fn record(&mut self, part: pb::BackupPart) {
        match part.part {
            Some(Part::Header(header)) => self.header = header,
            Some(Part::End(end)) => self.end = Some(end),
            _ => {}
        }
    }

    fn report(&self, flags: &BackupFlags, generated: Option<&str>) -> String {
        let (end, file) = (self.end.unwrap_or_default(), flags.file.display());
        let pb::BackupEnd { nodes, services, tasks, objects } = end;
        if flags.quiet {
            return generated.map(|key| format!("{key}\n")).unwrap_or_default();
        }
        let cluster = id_text(&self.header.cluster_id);
        let size = decimal_size(self.bytes);
        let counts = [(nodes, "node"), (services, "service"), (tasks, "task"), (objects, "other object")];
        let counts = counts.map(|(count, noun)| counted(count, noun)).join(", ");
        let summary = format!("Backup of swarm {cluster}: {counts}; {size} in {file}.\n{NOT_INCLUDED}\n");
        let key = match generated {
            Some(key) => format!(
                "\nRecovery key: it is shown only now, and the backup cannot be read without it. Do not keep it together with \
                 the file.\n\n    {key}\n"
            ),
            None => String::new(),
        };
        let key_option =
            flags.key_file.as_ref().map(|path| format!(" --key-file {}", path.display())).unwrap_or_default();
        format!(
            "{summary}{key}\nTo restore the backup, run on a machine whose daemon is not part of a swarm:\n\n    skep restore{key_option} {file}\n\n"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags() -> BackupFlags {
        BackupFlags { key_file: None, force: false, quiet: false, file: "/x/b".into() }
    }

    #[test]
    fn backup_command_prints_a_summary_with_restore_instructions() {
        let end = Some(pb::BackupEnd { nodes: 3, services: 1, tasks: 9, objects: 1 });
        let summary = BackupSummary { end, bytes: 5_000, ..BackupSummary::default() };
        let text = summary.report(&flags(), Some("skepbak-x"));
        for part in [
            "3 nodes, 1 service, 9 tasks, 1 other object; 5kB in /x/b.",
            NOT_INCLUDED,
            "    skepbak-x\n",
            "skep restore /x/b\n",
        ] {
            assert!(text.contains(part), "{text}");
        }
        assert_eq!(summary.report(&BackupFlags { quiet: true, ..flags() }, Some("skepbak-x")), "skepbak-x\n");
        let with_file = BackupFlags { key_file: Some("/k".into()), ..flags() };
        let text = summary.report(&with_file, None);
        assert!(!text.contains("Recovery key") && text.contains("skep restore --key-file /k /x/b\n"), "{text}");
    }
}
