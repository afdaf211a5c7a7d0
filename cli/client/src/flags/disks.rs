//! Flags for per-disk I/O limits. Containers and services share these flags.

use clap::Args;

use crate::format::units::parse_size;

/// Per-disk I/O limits. Each value is a pair of a device path and a limit or weight.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct DiskFlags {
    /// Block IO weight for one disk (0: no weight)
    #[arg(long, value_name = "PATH:WEIGHT", value_parser = parse_disk_count)]
    pub(crate) blkio_weight_device: Vec<(String, u64)>,
    /// Limit the bytes per second read from a disk (0: no limit)
    #[arg(long, value_name = "PATH:BYTES", value_parser = parse_disk_size)]
    pub(crate) device_read_bps: Vec<(String, u64)>,
    /// Limit the bytes per second written to a disk (0: no limit)
    #[arg(long, value_name = "PATH:BYTES", value_parser = parse_disk_size)]
    pub(crate) device_write_bps: Vec<(String, u64)>,
    /// Limit the read operations per second of a disk (0: no limit)
    #[arg(long, value_name = "PATH:NUMBER", value_parser = parse_disk_count)]
    pub(crate) device_read_iops: Vec<(String, u64)>,
    /// Limit the write operations per second of a disk (0: no limit)
    #[arg(long, value_name = "PATH:NUMBER", value_parser = parse_disk_count)]
    pub(crate) device_write_iops: Vec<(String, u64)>,
}

fn parse_disk_size(text: &str) -> Result<(String, u64), &'static str> {
    let read = |(path, size): (&str, &str)| Some((path.to_owned(), parse_size(size).ok()?));
    text.rsplit_once(':').and_then(read).ok_or("write a device and a size, as in /dev/sda:10m")
}

fn parse_disk_count(text: &str) -> Result<(String, u64), &'static str> {
    let read = |(path, count): (&str, &str)| Some((path.to_owned(), count.parse::<u64>().ok()?));
    text.rsplit_once(':').and_then(read).ok_or("write a device and a number, as in /dev/sda:100")
}
