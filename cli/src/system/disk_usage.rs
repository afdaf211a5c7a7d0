//! The `system df` command.

use clap::Args;
use serde::Deserialize;
use serde_json::json;
use skep_proto::model::Moment;

use crate::container::{ContainerSummary, summary_row};
use crate::docker::{ApiRequest, DockerClient, null_as_default};
use crate::error::usage;
use crate::exit::Exit;
use crate::format::table::{Column, Format, Listing};
use crate::format::template::Row;
use crate::format::units::{ago, decimal_size, short_id};
use crate::output::{now, print};
use crate::volume::{Volume, row as volume_row};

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

/// The disk usage that the daemon reports.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DiskUsage {
    /// Size of all layers in bytes. Images share layers, so this can be less than the sum of all
    /// image sizes.
    layers_size: u64,
    #[serde(deserialize_with = "null_as_default")]
    images: Vec<ImageUsageEntry>,
    #[serde(deserialize_with = "null_as_default")]
    containers: Vec<ContainerSummary>,
    #[serde(deserialize_with = "null_as_default")]
    volumes: Vec<Volume>,
    #[serde(deserialize_with = "null_as_default")]
    build_cache: Vec<CacheUsage>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ImageUsageEntry {
    id: String,
    #[serde(deserialize_with = "null_as_default")]
    repo_tags: Vec<String>,
    created: u64,
    containers: i64,
    size: u64,
    shared_size: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CacheUsage {
    in_use: bool,
    shared: bool,
    size: u64,
}

impl ImageUsageEntry {
    /// Returns the size of the layers that are not shared with another image.
    fn unique_size(&self) -> u64 {
        self.size.saturating_sub(u64::try_from(self.shared_size).unwrap_or_default())
    }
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

impl DiskUsage {
    fn summary(&self) -> [KindUsage; 4] {
        let used: u64 = self.images.iter().filter(|it| it.containers > 0).map(ImageUsageEntry::unique_size).sum();
        let runs = |it: &&ContainerSummary| ["running", "paused", "restarting"].contains(&it.state.as_str());
        let usage = |volume: &Volume| volume.usage_data.unwrap_or_default();
        let volume_size: u64 = self.volumes.iter().map(|volume| usage(volume).bytes()).sum();
        let unused = self.volumes.iter().map(usage).filter(|usage| usage.ref_count <= 0);
        let cache = |wanted: fn(&&CacheUsage) -> bool| self.build_cache.iter().filter(wanted);
        [
            KindUsage {
                kind: "Images",
                total: self.images.len(),
                active: self.images.iter().filter(|image| image.containers > 0).count(),
                size: self.layers_size,
                reclaimable: self.layers_size.saturating_sub(used),
            },
            KindUsage {
                kind: "Containers",
                total: self.containers.len(),
                active: self.containers.iter().filter(runs).count(),
                size: self.containers.iter().map(|container| container.size_rw).sum(),
                reclaimable: self.containers.iter().filter(|it| !runs(it)).map(|it| it.size_rw).sum(),
            },
            KindUsage {
                kind: "Local Volumes",
                total: self.volumes.len(),
                active: self.volumes.iter().filter(|volume| usage(volume).ref_count > 0).count(),
                size: volume_size,
                reclaimable: unused.map(|usage| usage.bytes()).sum(),
            },
            KindUsage {
                kind: "Build Cache",
                total: self.build_cache.len(),
                active: cache(|cache| cache.in_use).count(),
                size: cache(|cache| !cache.shared).map(|cache| cache.size).sum(),
                reclaimable: cache(|cache| !cache.in_use && !cache.shared).map(|cache| cache.size).sum(),
            },
        ]
    }

    /// Returns a table for each kind of objects.
    fn tables(&self, now: Moment) -> [(&'static str, Listing); 3] {
        let listing = |columns: &'static [Column], rows| Listing { columns, rows, id_field: "ID" };
        let image = |image: &ImageUsageEntry| image_row(image, now);
        let containers = self.containers.iter().map(|container| summary_row(container, false, now)).collect();
        [
            ("Images", listing(&IMAGE_COLUMNS, self.images.iter().map(image).collect())),
            ("Containers", listing(&CONTAINER_COLUMNS, containers)),
            ("Local Volumes", listing(&VOLUME_COLUMNS, self.volumes.iter().map(volume_row).collect())),
        ]
    }
}

fn image_row(image: &ImageUsageEntry, now: Moment) -> Row {
    let names = if image.repo_tags.is_empty() { "<none>".to_owned() } else { image.repo_tags.join(",") };
    Row::new(json!({
        "Names": names,
        "ID": short_id(&image.id),
        "CreatedSince": ago(now.since(Moment(image.created.saturating_mul(1000)))),
        "Size": decimal_size(image.size),
        "SharedSize": decimal_size(image.size - image.unique_size()),
        "UniqueSize": decimal_size(image.unique_size()),
        "Containers": image.containers.to_string(),
    }))
}

/// Shows the disk usage of images, containers and volumes.
///
/// # Errors
/// If the format is invalid or the daemon returns an error.
pub(super) async fn run(client: &DockerClient, flags: &DiskUsageFlags) -> anyhow::Result<Exit> {
    if flags.verbose && flags.format.is_some() {
        return Err(usage("failed to show the disk usage: --verbose and --format cannot be used together"));
    }
    let format = Format::parse(flags.format.as_deref())?;
    let disk: DiskUsage = client.json(ApiRequest::get("/system/df", "")).await?;
    if flags.verbose {
        for (title, listing) in disk.tables(now()) {
            print(&format!("{title} space usage:\n\n{}\n", listing.render(&Format::Table, false)?))?;
        }
        return Ok(Exit::Done);
    }
    let rows = disk.summary().iter().map(KindUsage::row).collect();
    print(&Listing { columns: &COLUMNS, rows, id_field: "Type" }.render(&format, false)?)?;
    Ok(Exit::Done)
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
        let rows = disk.summary().iter().map(KindUsage::row).collect();
        let table = Listing { columns: &COLUMNS, rows, id_field: "Type" }.render(&Format::Table, false).unwrap();
        let wanted = "TYPE            TOTAL     ACTIVE    SIZE      RECLAIMABLE\n\
                      Images          2         1         1.99MB    1.99MB (100%)\n\
                      Containers      2         1         6B        0B (0%)\n\
                      Local Volumes   1         1         0B        0B\n\
                      Build Cache     0         0         0B        0B\n";
        assert_eq!(table, wanted);
        let [(_, images), ..] = disk.tables(Moment(0));
        assert_eq!(images.rows[0].fields["UniqueSize"], "6B");
    }
}
