//! Chooses the route of a path, and refuses a path that a program could read as another route's.

use percent_encoding::{percent_decode, percent_decode_str};

use crate::EdgeRoute;
use crate::refusal::EdgeRefusal;

/// The path of a route, without a final slash.
pub(super) struct PathPrefix {
    pub(super) text: String,
    decoded: Vec<u8>,
    pub(super) is_stripped: bool,
    /// Whether the route has rules for access.
    is_guarded: bool,
}

impl PathPrefix {
    pub(super) fn new(path: &str, is_stripped: bool) -> Self {
        let text = path.trim_end_matches('/').to_owned();
        Self {
            decoded: percent_decode_str(&text).collect(),
            is_stripped: is_stripped && !text.is_empty(),
            is_guarded: false,
            text,
        }
    }

    /// Returns the prefix of a route.
    pub(super) fn of(route: &EdgeRoute) -> Self {
        let is_guarded = !route.allow.is_empty() || route.basic_auth.is_some() || route.forward_auth.is_some();
        Self { is_guarded, ..Self::new(&route.path, route.strip_path) }
    }

    /// Returns whether the rules of this route would apply to a path in a program that ignores case.
    fn guards(&self, path: &[u8]) -> bool {
        let start = path.get(..self.decoded.len()).filter(|_| self.is_guarded);
        start.is_some_and(|start| start.eq_ignore_ascii_case(&self.decoded) && is_below(path, start))
    }
}

fn is_below(path: &[u8], prefix: &[u8]) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
}

/// Returns the first route whose prefix matches. The longest prefix must come first.
pub(super) fn choose<'a, T>(routes: &'a [(PathPrefix, T)], path: &str) -> Result<&'a (PathPrefix, T), EdgeRefusal> {
    let chosen = routes.iter().position(|(prefix, _)| is_below(path.as_bytes(), prefix.text.as_bytes()));
    let position = chosen.ok_or(EdgeRefusal::NoRoute)?;
    let route = &routes[position];
    let longer = || routes[..position].iter().filter(|(prefix, _)| prefix.text.len() > route.0.text.len());
    let evades = |path: &[u8]| longer().any(|(prefix, _)| prefix.guards(path));
    if evades(path.as_bytes()) {
        return Err(EdgeRefusal::BadPath);
    }
    if routes[0].0.text.is_empty() || !(path.contains(['%', '\\', ';']) || path.contains("/.") || path.contains("//")) {
        return Ok(route);
    }
    let is_same =
        |path: &[u8]| routes.iter().position(|(prefix, _)| is_below(path, &prefix.decoded)) == chosen && !evades(path);
    // Programs differ: some decode a path before they split it, and some afterwards. Some split at `\` too.
    let decoded: Vec<u8> = percent_decode_str(path).collect();
    let is_clear = [&b"/"[..], b"/\\"].iter().all(|separators| {
        let is_separator = |byte: &u8| separators.contains(byte);
        let decoded_first = decoded.split(is_separator).map(<[u8]>::to_vec);
        let split_first = path.as_bytes().split(is_separator).map(|segment| percent_decode(segment).collect());
        stays(decoded_first, route.0.is_stripped, &is_same) && stays(split_first, route.0.is_stripped, &is_same)
    });
    if is_clear { Ok(route) } else { Err(EdgeRefusal::BadPath) }
}

/// Normalizes a path. Returns whether the route is the same at the end, and before each `..`, which
/// a program may take for a name.
fn stays(segments: impl Iterator<Item = Vec<u8>>, is_stripped: bool, is_same: &dyn Fn(&[u8]) -> bool) -> bool {
    let mut path = Vec::new();
    let mut starts = Vec::new();
    for segment in segments {
        match segment.split(|byte| *byte == b';').next().unwrap_or_default() {
            b"" | b"." => {}
            b".." => {
                let was_same = is_same(&path);
                path.truncate(starts.pop().unwrap_or(0));
                if !was_same || (is_stripped && !is_same(&path)) {
                    return false;
                }
            }
            name => {
                starts.push(path.len());
                path.push(b'/');
                path.extend_from_slice(name);
            }
        }
    }
    is_same(&path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route_of(path: &str) -> Result<&'static str, EdgeRefusal> {
        let routes = ["/admin", "/api/", "/"].map(|prefix| {
            let basic_auth = (prefix == "/admin").then(Default::default);
            let route =
                EdgeRoute { path: prefix.into(), strip_path: prefix == "/api/", basic_auth, ..Default::default() };
            (PathPrefix::of(&route), prefix)
        });
        choose(&routes, path).map(|route| route.1)
    }

    #[test]
    fn prefix_matches_whole_segments() {
        for path in ["/api", "/api/", "/api/group%2Fproject", "/api/a/../b", "/api//a;b", "/api/%zz"] {
            assert_eq!(route_of(path), Ok("/api/"), "{path}");
        }
        for path in ["/", "/apix", "/API", "/ADMINS", "/a/api", "/../a", "/.well-known/a", "/a%20b"] {
            assert_eq!(route_of(path), Ok("/"), "{path}");
        }
    }

    #[test]
    fn path_that_can_mean_another_route_is_refused() {
        let paths = "/a/../admin /a/%2e%2E/admin //admin /./admin /%61dmin /admin%2Fa /admin;a /a/..;/admin \
                     /a\\..\\admin /a%2Fb/../admin /%61dmin/../a /admin/.. /api/../api/a /api/..%2Fa \
                     /ADMIN /Admin/a /%41dmin /a/../ADMIN /a%5Cb%2F../admin /a%2Fb\\..\\admin";
        for path in paths.split(' ') {
            assert_eq!(route_of(path), Err(EdgeRefusal::BadPath), "{path}");
        }
    }
}
