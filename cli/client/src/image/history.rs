//! The `image history` command.

use clap::Args;
use serde_json::json;
use skep_proto::model::Moment;
use skep_wire::bodies::HistoryItem;

use crate::docker::{ApiRequest, DockerClient};
use crate::format::table::{Column, Format, Listing};
use crate::format::template::Row;
use crate::format::units::{ago, decimal_size, ellipsis, short_id};
use crate::format::words::created_at;
use crate::output::{now, print_exact};

/// Maximum number of characters in the column `CREATED BY`, which shows the instruction of a build
/// step.
const CREATED_BY_MAX: usize = 45;

/// Flags of `image history`.
#[derive(Args, Clone, Debug)]
pub(crate) struct HistoryFlags {
    /// Format the output: 'table', 'table TEMPLATE', 'json' or a template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Only show image IDs
    #[arg(short, long)]
    quiet: bool,
    /// Name or id of the image
    #[arg(value_name = "IMAGE")]
    image: String,
}

const COLUMNS: [Column; 5] = [
    Column { header: "IMAGE", field: "ID" },
    Column { header: "CREATED", field: "CreatedSince" },
    Column { header: "CREATED BY", field: "CreatedBy" },
    Column { header: "SIZE", field: "Size" },
    Column { header: "COMMENT", field: "Comment" },
];

/// Shows the build steps of an image, newest first.
///
/// # Errors
/// If the image does not exist.
pub(crate) async fn run(client: &DockerClient, flags: &HistoryFlags) -> anyhow::Result<()> {
    let format = Format::parse(flags.format.as_deref())?;
    let entries: Vec<HistoryItem> = client.json(ApiRequest::get("/images/{}/history", &flags.image)).await?;
    let rows = entries.iter().map(|entry| row(entry, flags.no_trunc, now())).collect();
    print_exact(&Listing { columns: &COLUMNS, rows, id_field: "ID" }.render(&format, flags.quiet)?)
}

fn row(entry: &HistoryItem, whole: bool, now: Moment) -> Row {
    let created = Moment(u64::try_from(entry.created).unwrap_or_default().saturating_mul(1000));
    let instruction = entry.created_by.replace('\t', " ");
    Row::new(json!({
        "ID": if whole { &entry.id } else { short_id(&entry.id) },
        "CreatedSince": ago(now.since(created)),
        "CreatedAt": created_at(created),
        "CreatedBy": if whole { instruction } else { ellipsis(&instruction, CREATED_BY_MAX) },
        "Size": decimal_size(entry.size),
        "Comment": entry.comment,
        "Tags": entry.tags.as_deref().unwrap_or_default().join(","),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_looks_the_same_as_in_docker() {
        let entries = r#"[
            {"Comment": "", "Created": 1704067200, "CreatedBy": "/bin/sh -c #(nop)  CMD [\"sh\"]", "Id": "sha256:f03a487a172677f9", "Size": 0, "Tags": ["busybox:latest"]},
            {"Comment": "", "Created": 1704067200, "CreatedBy": "/bin/sh -c #(nop) ADD file:0123456789 in /target", "Id": "<missing>", "Size": 1985987, "Tags": null}
        ]"#;
        let entries: Vec<HistoryItem> = serde_json::from_str(entries).unwrap();
        let rows = entries.iter().map(|entry| row(entry, false, Moment(1_704_067_500_000))).collect();
        let table = Listing { columns: &COLUMNS, rows, id_field: "ID" }.render(&Format::Table, false).unwrap();
        let wanted = "IMAGE          CREATED         CREATED BY                                      SIZE      COMMENT\n\
                      f03a487a1726   5 minutes ago   /bin/sh -c #(nop)  CMD [\"sh\"]                   0B        \n\
                      <missing>      5 minutes ago   /bin/sh -c #(nop) ADD file:0123456789 in /ta…   1.99MB    \n";
        assert_eq!(table, wanted);
    }
}
