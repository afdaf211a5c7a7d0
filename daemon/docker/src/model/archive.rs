//! The JSON formats for files in containers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use skep_engine::container::PathStat;
use skep_wire::bodies::PathHeader;

use crate::request::rfc3339_ns;

/// Maps each file type in a Linux file mode to the mode bits that Go uses for it. *Source:*
/// stat(2), and Go's `io/fs` package.
const TYPES: [(u32, u32); 7] = [
    (0o140_000, 1 << 24),
    (0o120_000, 1 << 27),
    (0o100_000, 0),
    (0o060_000, 1 << 26),
    (0o040_000, 1 << 31),
    (0o020_000, 1 << 26 | 1 << 21),
    (0o010_000, 1 << 25),
];
const TYPE_MASK: u32 = 0o170_000;
const SPECIAL: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// Returns the value of the response header `X-Docker-Container-Path-Stat`.
pub(crate) fn path_header(stat: &PathStat) -> String {
    let header = PathHeader {
        name: stat.name.clone(),
        size: stat.size_bytes,
        mode: go_mode(stat.mode),
        mtime: rfc3339_ns(u64::try_from(stat.modified_ns).unwrap_or(0)),
        link_target: stat.link_target.clone(),
    };
    STANDARD.encode(serde_json::to_vec(&header).expect("the header has only text keys"))
}

fn go_mode(mode: u32) -> u32 {
    let kind = TYPES.iter().find(|(linux, _)| mode & TYPE_MASK == *linux).map_or(0, |(_, go)| *go);
    let special = SPECIAL.iter().filter(|(linux, _)| mode & linux != 0).map(|(_, go)| go);
    special.fold(mode & 0o777 | kind, |mode, bit| mode | bit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_with_file_metadata_is_the_same_as_in_docker() {
        let stat = PathStat {
            name: "tmp".to_owned(),
            size_bytes: 4096,
            mode: 0o041_777,
            modified_ns: 1_704_067_200_000_000_000,
            link_target: String::new(),
        };
        let recorded = "eyJuYW1lIjoidG1wIiwic2l6ZSI6NDA5NiwibW9kZSI6MjE0ODUzMjczNSwibXRpbWUiOiIyMDI0LTAxLTAxVDAwOjAwOjAwWiIsImxpbmtUYXJnZXQiOiIifQ==";
        assert_eq!(path_header(&stat), recorded);
        assert_eq!(go_mode(0o100_755), 0o755);
        assert_eq!(go_mode(0o120_777), 0o777 | 1 << 27);
    }
}
