//! The `image ls` command.

use clap::Args;
use jiff::Timestamp;
use serde_json::json;
use skep_proto::model::Moment;
use skep_proto::pb;
use skep_wire::build::pattern::Wildcard;

use crate::connect::Daemon;
use crate::format::filter::ListFilters;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::{ago, decimal_size, short_id};
use crate::format::words::created_at;
use crate::list::{ListFlags, collect};
use crate::output::now;

/// Text that is shown if an image has no name or tag.
const NONE: &str = "<none>";

/// Flags of `image ls`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ImagesFlags {
    #[command(flatten)]
    list: ListFlags,
    /// Show all images. This has no effect, because no image is hidden
    #[arg(short, long)]
    all: bool,
    /// Show digests
    #[arg(long)]
    digests: bool,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Show only images with this name
    #[arg(value_name = "REPOSITORY[:TAG]")]
    reference: Option<String>,
}

const FILTERS: [&str; 2] = ["reference", "label"];

const COLUMNS: [Column; 5] = [
    Column { header: "REPOSITORY", field: "Repository" },
    Column { header: "TAG", field: "Tag" },
    Column { header: "IMAGE ID", field: "ID" },
    Column { header: "CREATED", field: "CreatedSince" },
    Column { header: "SIZE", field: "Size" },
];

const COLUMNS_WITH_DIGEST: [Column; 6] =
    [COLUMNS[0], COLUMNS[1], Column { header: "DIGEST", field: "Digest" }, COLUMNS[2], COLUMNS[3], COLUMNS[4]];

/// Lists images.
///
/// # Errors
/// If a flag is invalid or the daemon returns an error.
pub(crate) async fn run(daemon: &Daemon, flags: &ImagesFlags) -> anyhow::Result<()> {
    let filters = flags.list.filters(&FILTERS)?;
    let images = collect(daemon.local().list_images(pb::ListImagesRequest {}).await?.into_inner()).await?;
    let mut listing = listing(&images, &filters, flags.reference.as_deref(), now());
    if flags.digests {
        listing.columns = &COLUMNS_WITH_DIGEST;
    }
    if flags.no_trunc {
        flags.list.show_whole(&listing)?;
    } else {
        shorten(&mut listing);
        flags.list.show(&listing)?;
    }
    Ok(())
}

/// Returns one row per image name, newest image first.
fn listing(images: &[pb::Image], filters: &ListFilters, reference: Option<&str>, now: Moment) -> Listing {
    let mut shown: Vec<(Moment, &pb::Image, &str, &str)> = Vec::new();
    for image in images.iter().filter(|image| filters.has_labels("label", &image.labels)) {
        let names: Vec<(&str, &str)> = image.references.iter().map(|name| split_reference(name)).collect();
        let names = if names.is_empty() { names_without_tag(image) } else { names };
        let fitting = names.into_iter().filter(|(name, tag)| {
            let wanted = filters.values("reference");
            let one = |pattern: &str| is_match(pattern, name, tag);
            (wanted.is_empty() || wanted.iter().any(|pattern| one(pattern))) && reference.is_none_or(one)
        });
        shown.extend(fitting.map(|(name, tag)| (created(image), image, name, tag)));
    }
    shown.sort_by(|a, b| b.0.cmp(&a.0).then_with(|| (a.2, a.3).cmp(&(b.2, b.3))));
    let rows = shown.into_iter().map(|(created, image, name, tag)| row(image, name, tag, (created, now))).collect();
    Listing { columns: &COLUMNS, rows, id_field: "ID" }
}

/// Returns the names to show for an untagged image. An image that was pulled by digest is shown
/// with the name of its repository.
fn names_without_tag(image: &pb::Image) -> Vec<(&str, &str)> {
    let repositories = image.repo_digests.iter().filter_map(|digest| digest.split_once('@'));
    let mut names: Vec<(&str, &str)> = repositories.map(|(repository, _)| (repository, NONE)).collect();
    names.dedup();
    if names.is_empty() { vec![(NONE, NONE)] } else { names }
}

/// Returns the digest that the image has in this repository.
fn digest<'a>(image: &'a pb::Image, repository: &str) -> &'a str {
    let pairs = image.repo_digests.iter().filter_map(|digest| digest.split_once('@'));
    pairs.filter(|(name, _)| *name == repository).map(|(_, digest)| digest).next().unwrap_or(NONE)
}

fn row(image: &pb::Image, name: &str, tag: &str, (created, now): (Moment, Moment)) -> Row {
    let since = if created == Moment(0) { "N/A".to_owned() } else { ago(now.since(created)) };
    Row::new(json!({
        "Repository": name,
        "Tag": tag,
        "ID": image.id,
        "Digest": digest(image, name),
        "CreatedSince": since,
        "CreatedAt": created_at(created),
        "Size": decimal_size(image.size_bytes),
    }))
}

fn shorten(listing: &mut Listing) {
    for row in &mut listing.rows {
        let short = row.fields["ID"].as_str().map(|id| short_id(id).to_owned());
        row.fields["ID"] = short.into();
    }
}

fn created(image: &pb::Image) -> Moment {
    let read = image.created.parse::<Timestamp>().ok().and_then(|time| u64::try_from(time.as_millisecond()).ok());
    Moment(read.unwrap_or(0))
}

/// Strips Docker's default registry from an image name pattern, because images are stored without
/// this prefix.
fn short_pattern(pattern: &str) -> &str {
    let short = pattern.strip_prefix("docker.io/").unwrap_or(pattern);
    short.strip_prefix("library/").filter(|_| short.len() != pattern.len()).unwrap_or(short)
}

/// Splits an image reference into name and tag. A colon that comes before a slash, as in
/// `host:5000/web`, starts a port number and not a tag.
fn split_reference(reference: &str) -> (&str, &str) {
    match reference.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        _ => (reference, NONE),
    }
}

/// Returns whether the image matches the pattern `REPOSITORY[:TAG]`, which can contain `*` and `?`.
fn is_match(pattern: &str, name: &str, tag: &str) -> bool {
    let (wanted, wanted_tag) = split_reference(short_pattern(pattern));
    // The brackets of an IPv6 address are a part of a name.
    let fits = |wanted: &str, text: &str| wanted == text || Wildcard::new(wanted).is_ok_and(|it| it.matches(text));
    fits(wanted, name) && (wanted_tag == NONE || fits(wanted_tag, tag))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::format::table::Format;

    fn images() -> Vec<pb::Image> {
        let image = |id: &str, names: &[&str], created: &str| pb::Image {
            id: format!("sha256:{id}57dd0561a24f07"),
            references: names.iter().map(|name| (*name).to_owned()).collect(),
            size_bytes: 1_986_104,
            created: created.into(),
            ..Default::default()
        };
        vec![
            image("46f84241", &["hello:latest", "reg:5000/a/b:1"], "2024-01-01T00:00:00Z"),
            image("9097829a", &[], "2024-01-02T00:00:00Z"),
        ]
    }

    fn shown(filters: &[&str], reference: Option<&str>, format: &str) -> String {
        let filters = ListFilters::parse(filters, &FILTERS).unwrap();
        let now = created(&images()[1]) + Duration::from_secs(3600);
        let mut listing = listing(&images(), &filters, reference, now);
        shorten(&mut listing);
        listing.render(&Format::parse(Some(format)).unwrap(), false).unwrap()
    }

    #[test]
    fn image_table_looks_the_same_as_in_docker() {
        let wanted = "REPOSITORY     TAG       IMAGE ID       CREATED             SIZE\n\
                      <none>         <none>    9097829a57dd   About an hour ago   1.99MB\n\
                      hello          latest    46f8424157dd   25 hours ago        1.99MB\n\
                      reg:5000/a/b   1         46f8424157dd   25 hours ago        1.99MB\n";
        assert_eq!(shown(&[], None, "table"), wanted);
        assert_eq!(shown(&[], Some("hello"), "{{.CreatedAt}}"), "2024-01-01 00:00:00 +0000 UTC\n");
    }

    #[test]
    fn untagged_image_is_shown_with_its_repository() {
        let digests = vec!["web@sha256:ab".to_owned(), "web@sha256:cd".to_owned(), "reg:5000/web@sha256:ef".to_owned()];
        let image = pb::Image { repo_digests: digests, ..Default::default() };
        assert_eq!(names_without_tag(&image), [("web", NONE), ("reg:5000/web", NONE)]);
        assert_eq!((digest(&image, "reg:5000/web"), digest(&image, "other")), ("sha256:ef", NONE));
    }

    #[test]
    fn image_list_can_be_filtered_by_name_or_pattern() {
        let names = |filters: &[&str], reference| shown(filters, reference, "{{.Repository}}");
        assert_eq!(names(&["reference=hel*:lat*"], None), "hello\n");
        assert_eq!(names(&["reference=*/*/?"], None), "reg:5000/a/b\n");
        assert_eq!(names(&[], Some("docker.io/library/hello:latest")), "hello\n");
        assert_eq!(names(&["reference=[g-i]*"], None), "hello\n");
        assert_eq!(names(&["reference=hello:2"], None), "");
    }

    #[test]
    fn digest_column_follows_the_tag_column() {
        let filters = ListFilters::parse(&["reference=hello"], &FILTERS).unwrap();
        let listing = Listing { columns: &COLUMNS_WITH_DIGEST, ..listing(&images(), &filters, None, Moment(0)) };
        let table = listing.render(&Format::parse(Some("table")).unwrap(), false).unwrap();
        let third: Vec<&str> = table.lines().filter_map(|line| line.split_whitespace().nth(2)).collect();
        assert_eq!(third, ["DIGEST", NONE]);
    }
}
