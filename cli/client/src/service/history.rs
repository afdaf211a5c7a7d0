//! The `service history` and `service diff` commands.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use clap::Args;
use serde_json::json;
use skep_api::diff::{FieldChange, changes, fields, short_text};
use skep_proto::model::object::ObjectKind;
use skep_proto::model::{Moment, SpecOutcome, SpecRecord};
use skep_proto::pb;

use crate::connect::Daemon;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::ago;
use crate::format::words::without_digest;
use crate::json::id_text;
use crate::list::ListFlags;
use crate::object;
use crate::output::{now, print};

/// Flags of `service history`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServiceHistoryFlags {
    #[command(flatten)]
    list: ListFlags,
    /// Name or id of the service
    #[arg(value_name = "SERVICE")]
    service: String,
}

/// Flags of `service diff`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServiceDiffFlags {
    /// The older version (default: the one before --to)
    #[arg(long, value_name = "VERSION")]
    from: Option<u64>,
    /// The newer version (default: the current one)
    #[arg(long, value_name = "VERSION")]
    to: Option<u64>,
    /// Name or id of the service
    #[arg(value_name = "SERVICE")]
    service: String,
}

const COLUMNS: [Column; 5] = [
    Column { header: "VERSION", field: "Version" },
    Column { header: "CREATED", field: "CreatedSince" },
    Column { header: "STATE", field: "State" },
    Column { header: "IMAGE", field: "Image" },
    Column { header: "CHANGES", field: "Changes" },
];

/// Lists the versions of a service's spec, newest first.
///
/// # Errors
/// If the service does not exist or a flag is invalid.
pub(super) async fn run_history(daemon: &Daemon, flags: &ServiceHistoryFlags) -> anyhow::Result<()> {
    let mut filters = flags.list.filters(&["state"])?;
    filters.expect_words("state", &["current", "updating", "replaced", "completed", "failed", "paused"])?;
    let (records, now) = (records(daemon, &flags.service).await?, now());
    let shown = (0..records.len()).rev().filter(|place| filters.is_exact("state", state_word(&records, *place)));
    let rows = shown.map(|place| row(&records, place, now)).collect();
    flags.list.show(&Listing { columns: &COLUMNS, rows, id_field: "Version" })
}

/// Prints the fields in which two versions of a service's spec differ.
///
/// # Errors
/// If the service does not exist, or if one of the versions is not in its history.
pub(super) async fn run_diff(daemon: &Daemon, flags: &ServiceDiffFlags) -> anyhow::Result<()> {
    let (mut records, names) = (records(daemon, &flags.service).await?, network_names(daemon).await?);
    for attachment in records.iter_mut().flat_map(|record| &mut record.spec.task.networks) {
        // Show network names instead of ids. A removed network has no name, so it keeps its id.
        if let Some(name) = names.get(&attachment.network) {
            attachment.network.clone_from(name);
        }
    }
    print(&diff(&records, flags)?)
}

async fn records(daemon: &Daemon, word: &str) -> anyhow::Result<Vec<SpecRecord>> {
    let reply = daemon.control().get_service_history(pb::RefRequest { r#ref: word.to_owned() }).await?;
    let mut specs = reply.into_inner().specs;
    for record in specs.iter_mut().filter(|record| !record.failure.is_empty()) {
        record.set_outcome(pb::SpecOutcome::Failed);
    }
    Ok(specs.into_iter().map(SpecRecord::try_from).collect::<Result<_, _>>()?)
}

/// Returns the names of the swarm's networks by their ids.
pub(crate) async fn network_names(daemon: &Daemon) -> anyhow::Result<BTreeMap<String, String>> {
    let networks = object::get_all(daemon, ObjectKind::Network).await?.into_iter();
    Ok(networks.filter_map(|network| Some((id_text(&network.meta?.id), network.spec?.name))).collect())
}

fn state_word(records: &[SpecRecord], place: usize) -> &'static str {
    match records[place].outcome {
        // A job has no rolling updates, so its newest version is never shown as "updating". Each
        // change starts a new run instead.
        SpecOutcome::Unfinished if place + 1 == records.len() && records[place].spec.mode.is_job() => "current",
        SpecOutcome::Unfinished if place + 1 == records.len() => "updating",
        SpecOutcome::Unfinished => "replaced",
        SpecOutcome::Completed => "completed",
        SpecOutcome::Failed => "failed",
        SpecOutcome::Paused => "paused",
    }
}

/// Returns the differences between two versions. The autoscaler changes the replicas of a version
/// after its creation. So for an autoscaled service, they count only if nothing else differs.
fn user_changes(from: &SpecRecord, to: &SpecRecord) -> Vec<FieldChange> {
    let mut changed = changes(&(&from.spec).into(), &(&to.spec).into());
    if changed.len() > 1 && to.spec.autoscale.is_some() {
        changed.retain(|change| change.name() != "Replicas");
    }
    changed
}

fn row(records: &[SpecRecord], place: usize, now: Moment) -> Row {
    let record = &records[place];
    let summary = match (record.restores, place.checked_sub(1)) {
        (Some(version), _) => format!("rollback to version {version}"),
        (None, Some(before)) => {
            let changed = user_changes(&records[before], record);
            let names: BTreeSet<&str> = changed.iter().map(FieldChange::name).collect();
            let is_hidden = |value: &serde_json::Value| value.to_string().contains("<hidden>");
            if names.is_empty() && fields(&(&record.spec).into()).values().any(is_hidden) {
                "hidden values".to_owned()
            } else {
                names.into_iter().collect::<Vec<_>>().join(", ")
            }
        }
        (None, None) if record.spec_version == 1 => "created".to_owned(),
        (None, None) => String::new(),
    };
    Row::new(json!({
        "Version": record.spec_version.to_string(),
        "CreatedSince": record.created_at.map(|at| ago(now.since(at))).unwrap_or_default(),
        "State": state_word(records, place),
        "Image": without_digest(&record.spec.task.container.image),
        "Changes": summary,
    }))
}

fn diff(records: &[SpecRecord], flags: &ServiceDiffFlags) -> anyhow::Result<String> {
    let name = &flags.service;
    let missing = |what: String| {
        format!("compare the versions of service {name}: it has no {what}; see `skep service history {name}`")
    };
    let find = |version: u64| {
        let record = records.iter().find(|record| record.spec_version == version);
        record.with_context(|| missing(format!("version {version}")))
    };
    let to = find(flags.to.or(records.last().map(|last| last.spec_version)).unwrap_or_default())?;
    let before = records.iter().rfind(|record| record.spec_version < to.spec_version);
    let from = flags
        .from
        .map_or_else(|| before.with_context(|| missing(format!("version before version {}", to.spec_version))), find)?;
    let mut text = format!("--- version {}\n+++ version {}\n", from.spec_version, to.spec_version);
    for change in user_changes(from, to) {
        // `short_text` omits ids. If the old and the new value differ only in their ids, show both
        // values in full.
        let needs_ids = change.old.as_ref().map(short_text) == change.new.as_ref().map(short_text);
        let show = |value: &serde_json::Value| if needs_ids { value.to_string() } else { short_text(value) };
        for (sign, value) in [('-', &change.old), ('+', &change.new)] {
            text.extend(value.iter().map(|value| format!("{sign}{}: {}\n", change.field(), show(value))));
        }
    }
    Ok(text)
}
