//! The `system df` command.

use clap::Args;
use serde_json::json;
use skep_proto::model::Moment;
use skep_proto::model::history::time_text;
use skep_wire::bodies::{BuildCacheItem, ContainerSummary, DiskUsage, ImageSummary, NodeDiskUsage, Volume};

use crate::connect::Daemon;
use crate::container::summary_row;
use crate::docker::ApiRequest;
use crate::error::usage;
use crate::format::table::{Column, Format, Listing};
use crate::format::template::Row;
use crate::format::units::{ago, decimal_size, ellipsis, short_id};
use crate::output::{now, print};
use crate::volume::{row as volume_row, used_bytes};

/// Flags of `system df`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DiskUsageFlags {
    /// Format the output: 'table', 'table TEMPLATE', 'json' or a template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Show detailed information on space usage
    #[arg(short, long)]
    verbose: bool,
}

const COLUMNS: [Column; 5] = [
    Column { header: "TYPE", field: "Type" },
    Column { header: "TOTAL", field: "TotalCount" },
    Column { header: "ACTIVE", field: "Active" },
    Column { header: "SIZE", field: "Size" },
    Column { header: "RECLAIMABLE", field: "Reclaimable" },
];

const IMAGE_COLUMNS: [Column; 7] = [
    Column { header: "IMAGE", field: "Names" },
    Column { header: "IMAGE ID", field: "ID" },
    Column { header: "CREATED", field: "CreatedSince" },
    Column { header: "SIZE", field: "Size" },
    Column { header: "SHARED SIZE", field: "SharedSize" },
    Column { header: "UNIQUE SIZE", field: "UniqueSize" },
    Column { header: "CONTAINERS", field: "Containers" },
];

const CONTAINER_COLUMNS: [Column; 7] = [
    Column { header: "CONTAINER ID", field: "ID" },
    Column { header: "IMAGE", field: "Image" },
    Column { header: "COMMAND", field: "Command" },
    Column { header: "SIZE", field: "Size" },
    Column { header: "CREATED", field: "RunningFor" },
    Column { header: "STATUS", field: "Status" },
    Column { header: "NAMES", field: "Names" },
];

const VOLUME_COLUMNS: [Column; 3] = [
    Column { header: "VOLUME NAME", field: "Name" },
    Column { header: "LINKS", field: "Links" },
    Column { header: "SIZE", field: "Size" },
];

const CACHE_COLUMNS: [Column; 7] = [
    Column { header: "CACHE ID", field: "ID" },
    Column { header: "CACHE TYPE", field: "CacheType" },
    Column { header: "SIZE", field: "Size" },
    Column { header: "LAST USED", field: "LastUsedSince" },
    Column { header: "USAGE", field: "UsageCount" },
    Column { header: "SHARED", field: "Shared" },
    Column { header: "DESCRIPTION", field: "Description" },
];

/// Maximum number of characters in the column `DESCRIPTION`. A longer text is cut.
const DESCRIPTION_WIDTH: usize = 45;

/// Returns the size of the layers that an image does not share with another image.
fn unique_size(image: &ImageSummary) -> u64 {
    image.size.saturating_sub(u64::try_from(image.shared_size).unwrap_or_default())
}

/// The count and the disk usage for one kind of object, such as images.
struct KindUsage {
    kind: &'static str,
    total: usize,
    active: usize,
    size: u64,
    reclaimable: u64,
}

impl KindUsage {
    fn row(&self) -> Row {
        let reclaimable = decimal_size(self.reclaimable);
        let percent = self.reclaimable.saturating_mul(100).checked_div(self.size);
        Row::new(json!({
            "Type": self.kind,
            "TotalCount": self.total.to_string(),
            "Active": self.active.to_string(),
            "Size": decimal_size(self.size),
            "Reclaimable": percent.map_or_else(|| reclaimable.clone(), |percent| format!("{reclaimable} ({percent}%)")),
        }))
    }
}

/// `used_archives` is the size of the compressed layers whose images have containers.
fn summary(disk: &DiskUsage, used_archives: u64) -> [KindUsage; 4] {
    let (images, containers, volumes) = lists(disk);
    let used_images = || images.iter().filter(|image| image.containers > 0);
    let runs = |it: &&ContainerSummary| ["running", "paused", "restarting"].contains(&it.state.as_str());
    let cache = || disk.build_cache.iter().flatten();
    let usages = || volumes.iter().map(|volume| volume.usage_data.unwrap_or_default());
    [
        KindUsage {
            kind: "Images",
            total: images.len(),
            active: used_images().count(),
            size: disk.layers_size,
            reclaimable: disk.layers_size.saturating_sub(used_archives + used_images().map(unique_size).sum::<u64>()),
        },
        KindUsage {
            kind: "Containers",
            total: containers.len(),
            active: containers.iter().filter(runs).count(),
            size: containers.iter().filter_map(|container| container.size_rw).sum(),
            reclaimable: containers.iter().filter(|it| !runs(it)).filter_map(|it| it.size_rw).sum(),
        },
        KindUsage {
            kind: "Local Volumes",
            total: volumes.len(),
            active: usages().filter(|usage| usage.ref_count > 0).count(),
            size: usages().map(used_bytes).sum(),
            reclaimable: usages().filter(|usage| usage.ref_count == 0).map(used_bytes).sum(),
        },
        KindUsage {
            kind: "Build Cache",
            total: cache().count(),
            active: cache().filter(|record| record.in_use).count(),
            size: cache().filter(|record| !record.shared).map(|record| record.size).sum(),
            reclaimable: cache().filter(|record| !record.shared && !record.in_use).map(|record| record.size).sum(),
        },
    ]
}

/// Returns a table for each kind of objects.
fn tables(disk: &DiskUsage, now: Moment) -> [(&'static str, Listing); 4] {
    let (images, containers, volumes) = lists(disk);
    let listing = |columns: &'static [Column], rows| Listing { columns, rows, id_field: "ID" };
    let containers = containers.iter().map(|container| summary_row(container, false, now)).collect();
    [
        ("Images", listing(&IMAGE_COLUMNS, images.iter().map(|image| image_row(image, now)).collect())),
        ("Containers", listing(&CONTAINER_COLUMNS, containers)),
        ("Local Volumes", listing(&VOLUME_COLUMNS, volumes.iter().map(volume_row).collect())),
        (
            "Build Cache",
            listing(&CACHE_COLUMNS, disk.build_cache.iter().flatten().map(|it| cache_row(it, now)).collect()),
        ),
    ]
}

fn lists(disk: &DiskUsage) -> (&[ImageSummary], &[ContainerSummary], &[Volume]) {
    (
        disk.images.as_deref().unwrap_or_default(),
        disk.containers.as_deref().unwrap_or_default(),
        disk.volumes.as_deref().unwrap_or_default(),
    )
}

fn image_row(image: &ImageSummary, now: Moment) -> Row {
    let tags = image.repo_tags.as_deref().unwrap_or_default();
    let names = if tags.is_empty() { "<none>".to_owned() } else { tags.join(",") };
    let created = Moment(u64::try_from(image.created).unwrap_or_default().saturating_mul(1000));
    Row::new(json!({
        "Names": names,
        "ID": short_id(&image.id),
        "CreatedSince": ago(now.since(created)),
        "Size": decimal_size(image.size),
        "SharedSize": decimal_size(image.size - unique_size(image)),
        "UniqueSize": decimal_size(unique_size(image)),
        "Containers": image.containers.to_string(),
    }))
}

fn cache_row(record: &BuildCacheItem, now: Moment) -> Row {
    let used_ms = record.last_used_at.parse::<jiff::Timestamp>().unwrap_or_default().as_millisecond();
    Row::new(json!({
        "ID": short_id(&record.id),
        "CacheType": record.r#type,
        "Size": decimal_size(record.size),
        "LastUsedSince": ago(now.since(Moment(u64::try_from(used_ms).unwrap_or_default()))),
        "UsageCount": record.usage_count.to_string(),
        "Shared": record.shared.to_string(),
        "Description": ellipsis(&record.description, DESCRIPTION_WIDTH),
    }))
}

/// Shows the disk usage of images, containers, volumes and the build cache.
///
/// # Errors
/// If the format is invalid or the daemon returns an error.
pub(super) async fn run(daemon: &Daemon, flags: &DiskUsageFlags) -> anyhow::Result<()> {
    let client = daemon.docker();
    if flags.verbose && flags.format.is_some() {
        return Err(usage("failed to show the disk usage: --verbose and --format cannot be used together"));
    }
    let format = Format::parse(flags.format.as_deref())?;
    let NodeDiskUsage { docker: mut disk, registry, archives } = client.json(ApiRequest::get("/system/df", "")).await?;
    disk.layers_size = disk.layers_size.saturating_sub(registry.unwrap_or_default().total_size);
    let registry = registry.map(|blobs| KindUsage {
        kind: "Registry",
        total: blobs.total_count,
        active: blobs.active_count,
        size: blobs.total_size,
        reclaimable: blobs.reclaimable,
    });
    if flags.verbose {
        for (title, listing) in tables(&disk, now()) {
            print(&format!("{title} space usage:\n\n{}\n", listing.render(&Format::Table, false)?))?;
        }
        if let Some(registry) = registry {
            print(&format!("Registry space usage: {}\n", decimal_size(registry.size)))?;
        }
        return print_history(daemon, true).await;
    }
    let used_archives = archives.map_or(0, |it| it.total_size.saturating_sub(it.reclaimable));
    let rows = summary(&disk, used_archives).iter().chain(&registry).map(KindUsage::row).collect();
    print(&Listing { columns: &COLUMNS, rows, id_field: "Type" }.render(&format, false)?)?;
    if flags.format.is_none() {
        print_history(daemon, false).await?;
    }
    Ok(())
}

/// Prints the size of the node's history, if it has one.
async fn print_history(daemon: &Daemon, is_verbose: bool) -> anyhow::Result<()> {
    let info = daemon.local().info(skep_proto::pb::InfoRequest {}).await;
    let Some(usage) = info.ok().and_then(|info| info.into_inner().history).filter(|it| it.bytes > 0) else {
        return Ok(());
    };
    let oldest = if usage.oldest == 0 { String::new() } else { format!(", back to {:.10}", time_text(usage.oldest)) };
    let hours = usage.hours_that_fit().unwrap_or(u64::from(usage.days) * 24);
    let time = if hours < 48 { format!("{hours} hours") } else { format!("{} days", hours / 24) };
    let (used, room) = (decimal_size(usage.bytes), decimal_size(usage.bytes_max));
    let mut text =
        format!("\nHistory of services: {used} of at most {room}{oldest}; it keeps {time} at the present rate\n");
    let mut services = Vec::from_iter(usage.daily_bytes.iter().filter(|_| is_verbose));
    services.sort_by_key(|(_, bytes)| std::cmp::Reverse(**bytes));
    text.extend(services.iter().map(|(name, bytes)| format!("  {name}: {} a day\n", decimal_size(**bytes))));
    print(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const USAGE: &str = r#"{
        "LayersSize": 1986185,
        "Images": [
            {"Containers": 0, "Created": 1797518341, "Id": "sha256:2c3699f94fc8", "RepoTags": ["myimg:1"], "SharedSize": 1985987, "Size": 1985993},
            {"Containers": 3, "Created": 1704067200, "Id": "sha256:f03a487a1726", "RepoTags": ["busybox:latest"], "SharedSize": 1985987, "Size": 1985987}
        ],
        "Containers": [{"Id": "dba2", "Names": ["/c3"], "State": "exited"}, {"Id": "6358", "Names": ["/c1"], "SizeRw": 6, "State": "running"}],
        "Volumes": [{"Name": "vol1", "Driver": "local", "UsageData": {"RefCount": 1, "Size": 0}}],
        "BuildCache": []
    }"#;

    #[test]
    fn disk_usage_looks_the_same_as_in_docker() {
        let disk: DiskUsage = serde_json::from_str(USAGE).unwrap();
        let rows = summary(&disk, 0).iter().map(KindUsage::row).collect();
        let table = Listing { columns: &COLUMNS, rows, id_field: "Type" }.render(&Format::Table, false).unwrap();
        let wanted = "TYPE            TOTAL     ACTIVE    SIZE      RECLAIMABLE\n\
                      Images          2         1         1.99MB    1.99MB (100%)\n\
                      Containers      2         1         6B        0B (0%)\n\
                      Local Volumes   1         1         0B        0B\n\
                      Build Cache     0         0         0B        0B\n";
        assert_eq!(table, wanted);
        let [(_, images), ..] = tables(&disk, Moment(0));
        assert_eq!(images.rows[0].fields["UniqueSize"], "6B");
    }
}
