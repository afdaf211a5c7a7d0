//! The `audit` command.

use clap::Args;
use jiff::Timestamp;
use serde_json::json;
use skep_proto::pb::{self, AuditKind};

use crate::connect::Daemon;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::history::time_of;
use crate::list::{ListFlags, collect};

/// Flags of `audit`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("quiet", |arg| arg.help("Only display the objects")))]
#[command(
    after_help = "Filters: actor, action, node, object, stack, and kind (change, refusal, exec, local, export, login)"
)]
pub(crate) struct AuditFlags {
    /// Show records since a timestamp or for a duration, such as 2h
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show records until a timestamp, or until a duration ago
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Show only this number of the newest records
    #[arg(short = 'n', long, visible_alias = "tail", value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    last: Option<u32>,
    #[command(flatten)]
    list: ListFlags,
}

const KINDS: [(AuditKind, &str); 6] = [
    (AuditKind::Change, "change"),
    (AuditKind::Refusal, "refusal"),
    (AuditKind::Exec, "exec"),
    (AuditKind::Local, "local"),
    (AuditKind::Export, "export"),
    (AuditKind::Login, "login"),
];

const COLUMNS: [Column; 7] = [
    Column { header: "TIME", field: "Time" },
    Column { header: "KIND", field: "Kind" },
    Column { header: "ACTOR", field: "Actor" },
    Column { header: "FROM", field: "From" },
    Column { header: "ACTION", field: "Action" },
    Column { header: "OBJECT", field: "Object" },
    Column { header: "DETAIL", field: "Detail" },
];

/// Lists the selected records, oldest first.
pub(crate) async fn run(daemon: &Daemon, flags: &AuditFlags) -> anyhow::Result<()> {
    let mut filters = flags.list.filters(&["action", "actor", "kind", "node", "object", "stack"])?;
    filters.expect_words("kind", &KINDS.map(|(_, word)| word))?;
    let request = pb::ListAuditRequest {
        since: time_of(flags.since.as_deref())?,
        until: time_of(flags.until.as_deref())?,
        last: flags.last.unwrap_or(0),
        kinds: KINDS.into_iter().filter(|(_, word)| filters.is_exact("kind", word)).map(|(it, _)| it.into()).collect(),
        actors: filters.values("actor").to_vec(),
        nodes: filters.values("node").to_vec(),
        actions: filters.values("action").to_vec(),
        objects: filters.values("object").to_vec(),
        stacks: filters.values("stack").to_vec(),
    };
    let records = collect(daemon.rights().list_audit(request).await?.into_inner()).await?;
    flags.list.show_whole(&Listing { columns: &COLUMNS, rows: records.iter().map(row).collect(), id_field: "Object" })
}

fn row(record: &pb::AuditRecord) -> Row {
    let time = i64::try_from(record.at).ok().and_then(|at| Timestamp::from_millisecond(at).ok()).unwrap_or_default();
    let count = u64::from(record.repeats) + 1;
    Row::new(json!({
        "Time": format!("{time:.3}"),
        "Kind": KINDS.into_iter().find(|(kind, _)| *kind == record.kind()).map(|(_, word)| word),
        "Actor": record.actor,
        "From": if record.peer.is_empty() { &record.node } else { &record.peer },
        "Node": record.node,
        "Action": record.action,
        "Object": record.object,
        "Stack": record.stack,
        "Detail": if count > 1 { format!("{} ({count} times)", record.detail) } else { record.detail.clone() },
        "Count": count,
    }))
}
