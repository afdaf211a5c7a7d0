//! The command `search`.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::json;
use skep_wire::bodies::FoundRepository;
use skep_wire::registry::split_search_term;

use crate::docker::{ApiRequest, DockerClient};
use crate::error::usage;
use crate::format::table::{Column, Format, Listing};
use crate::format::template::Row;
use crate::format::units::ellipsis;
use crate::login::credentials_for;
use crate::output::print_exact;

/// Maximum number of characters in the column `DESCRIPTION`, as in Docker.
const DESCRIPTION_MAX: usize = 45;

const COLUMNS: [Column; 4] = [
    Column { header: "NAME", field: "Name" },
    Column { header: "DESCRIPTION", field: "Description" },
    Column { header: "STARS", field: "StarCount" },
    Column { header: "OFFICIAL", field: "IsOfficial" },
];

/// Flags of `search`.
#[derive(Args, Clone, Debug)]
pub(crate) struct SearchFlags {
    /// Show only results that match: stars=NUMBER or is-official=true; can be repeated
    #[arg(short, long = "filter", value_name = "NAME=VALUE")]
    filters: Vec<String>,
    /// Format the output: 'table', 'table TEMPLATE', 'json' or a template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Maximum number of results, up to 100
    #[arg(long, value_name = "NUMBER", default_value_t = 25)]
    limit: u32,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Words to search for on Docker Hub, or REGISTRY/WORDS
    #[arg(value_name = "TERM")]
    term: String,
}

/// Prints the repositories that a registry finds.
///
/// # Errors
/// If a filter is invalid, or if the registry does not answer.
pub(crate) async fn search(client: &DockerClient, flags: &SearchFlags) -> anyhow::Result<()> {
    let (format, mut filters) = (Format::parse(flags.format.as_deref())?, BTreeMap::<_, BTreeMap<_, _>>::new());
    for filter in &flags.filters {
        let (name, value) = filter
            .split_once('=')
            .ok_or_else(|| usage(format!("failed to read the filter {filter:?}: write NAME=VALUE")))?;
        filters.entry(name).or_default().insert(value, true);
    }
    let request = ApiRequest::get("/images/search", "")
        .with("term", &flags.term)
        .with("limit", &flags.limit.to_string())
        .with("filters", &json!(filters).to_string())
        .with_credentials(credentials_for(split_search_term(&flags.term).0)?.as_ref());
    let found: Vec<FoundRepository> = client.json(request).await?;
    let rows = found.iter().map(|found| row(found, flags.no_trunc)).collect();
    print_exact(&Listing { columns: &COLUMNS, rows, id_field: "Name" }.render(&format, false)?)
}

fn row(found: &FoundRepository, is_whole: bool) -> Row {
    let [name, description] = [&found.name, &found.description].map(|text| text.replace(char::is_control, " "));
    Row::new(json!({
        "Name": name,
        "Description": if is_whole { description } else { ellipsis(&description, DESCRIPTION_MAX) },
        "StarCount": found.star_count.to_string(),
        "IsOfficial": if found.is_official { "[OK]" } else { "" },
    }))
}
