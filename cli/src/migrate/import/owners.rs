//! Finds the ids to which dockerd's `userns-remap` shifts the owners of files.

use std::fs;
use std::ops::Range;

use anyhow::Context;
use skep_runtime::files::OwnerRanges;

use crate::migrate::source::DockerSource;

/// Returns the shifted ids. Docker names its directory `UID.GID`, after the root of the containers.
pub(super) fn shifted_owners(docker: &DockerSource) -> anyhow::Result<OwnerRanges> {
    if !docker.info.has_option("userns") {
        return Ok(OwnerRanges::default());
    }
    let name = docker.info.docker_root_dir.file_name().unwrap_or_default().to_string_lossy();
    let (user, group) = name.split_once('.').unwrap_or_default();
    let read = |path: &str, root: &str| {
        let text = fs::read_to_string(docker.file(path.as_ref())).with_context(|| format!("read {path}"))?;
        ranges_from(&text, root)
            .with_context(|| format!("undo userns-remap: {path} lacks Docker's range at {root:?}; add it again"))
    };
    Ok(OwnerRanges { users: read("/etc/subuid", user)?, groups: read("/etc/subgid", group)? })
}

/// Returns the range that begins at `root`, and the others of its account. *Source:* subuid(5).
fn ranges_from(text: &str, root: &str) -> Option<Vec<Range<u32>>> {
    let root: u32 = root.parse().ok()?;
    let mut rows: Vec<_> = text.lines().filter_map(row).collect();
    rows.sort_by_key(|(_, range)| range.start != root);
    let account = rows.first().filter(|(_, range)| range.start == root)?.0;
    Some(rows.into_iter().filter(|(name, _)| *name == account).map(|(_, range)| range).collect())
}

fn row(line: &str) -> Option<(&str, Range<u32>)> {
    let (account, numbers) = line.trim().split_once(':')?;
    let (start, count) = numbers.split_once(':')?;
    let start: u32 = start.parse().ok()?;
    Some((account, start..start.saturating_add(count.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_belong_to_the_account_of_the_root() {
        let text = "# note\nweb:100:10\ndockremap:200:1\ndockremap:300:10\n";
        assert_eq!(ranges_from(text, "200"), Some(vec![200..201, 300..310]));
        assert_eq!(ranges_from(text, "101"), None);
    }
}
