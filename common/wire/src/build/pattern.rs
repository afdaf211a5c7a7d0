//! Matches paths against `.dockerignore`, `--exclude` and the wildcards of `COPY`.
//!
//! A leading `/` has no meaning, in patterns and in paths. Glob crates differ from Docker in the
//! meaning of `**`, `[!a]` and braces, and cannot tell whether a folder is worth entering.

use std::ops::RangeInclusive;
use std::path::Path;

use super::text::{decode, quoted};

/// A pattern is malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("read the pattern {}: it has an incomplete [ ], \\ or !; write [[] for a bracket", quoted(.0))]
pub struct PatternError(String);

/// Returns the relative form of a path, without `.`, empty names and the `..` that can be resolved.
pub fn clean_path(path: &str) -> String {
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." if path.starts_with('/') || names.last().is_some_and(|it| *it != "..") => _ = names.pop(),
            _ => names.push(name),
        }
    }
    names.join("/")
}

/// Returns the clean patterns of a `.dockerignore` file.
#[must_use]
pub fn ignore_patterns(file: &[u8]) -> Vec<String> {
    let mut patterns = Vec::new();
    for line in decode(file).lines().filter(|line| !line.starts_with('#')).map(str::trim) {
        let (sign, path) = line.split_at(usize::from(line.starts_with('!')));
        let path = clean_path(path.trim());
        if !path.is_empty() {
            patterns.push(format!("{sign}{path}"));
        }
    }
    patterns
}

/// Returns whether a source of `COPY` is a pattern.
#[must_use]
pub fn has_wildcards(path: &str) -> bool {
    path.contains(['*', '?', '['])
}

/// A list of patterns that exclude paths. The last match decides, and `!` includes a path again.
#[derive(Clone, Debug, Default)]
pub struct PathFilter {
    /// Each pattern, and whether it excludes.
    rules: Vec<(Wildcard, bool)>,
}

impl PathFilter {
    /// Compiles the patterns.
    ///
    /// # Errors
    /// If a pattern is malformed.
    pub fn new(patterns: &[String]) -> Result<Self, PatternError> {
        let mut rules = Vec::new();
        for pattern in patterns.iter().map(|it| it.trim()) {
            rules.push(match pattern.strip_prefix('!') {
                Some("") => return Err(PatternError(pattern.to_owned())),
                Some(rest) => (Wildcard::recursive(rest)?, false),
                None => (Wildcard::recursive(pattern)?, true),
            });
        }
        Ok(Self { rules })
    }

    /// Returns whether a path is excluded, by its own name or by that of a parent.
    pub fn excludes(&self, path: impl AsRef<Path>) -> bool {
        let path = path.as_ref().to_string_lossy();
        let path = path.trim_matches('/');
        let covers = |pattern: &Wildcard| {
            pattern.ends(path).into_iter().any(|end| end == path.len() || path[end..].starts_with('/'))
        };
        !path.is_empty() && self.rules.iter().rfind(|(it, _)| covers(it)).is_some_and(|(_, excludes)| *excludes)
    }

    /// Returns whether an excluded folder can contain a path that is included again.
    pub fn may_include_below(&self, dir: impl AsRef<Path>) -> bool {
        self.rules.iter().any(|(pattern, excludes)| !excludes && pattern.may_match_below(&dir))
    }
}

/// One pattern for whole paths.
#[derive(Clone, Debug)]
pub struct Wildcard(Vec<PatternPart>);

#[derive(Clone, Debug)]
enum PatternPart {
    Text(String),
    /// `[a-z]`, `[^a-z]` or `?`.
    Letter {
        ranges: Vec<RangeInclusive<char>>,
        is_negated: bool,
    },
    /// `*`: any text within a name.
    Star,
    /// `**/`: any number of folders.
    Folders,
    /// `**`: any text.
    Anything,
}

impl Wildcard {
    /// Compiles a source of `COPY`, in which `**` means the same as `*`.
    ///
    /// # Errors
    /// If the pattern is malformed.
    pub fn new(pattern: &str) -> Result<Self, PatternError> {
        Self::compile(&clean_path(pattern), false).ok_or_else(|| PatternError(pattern.to_owned()))
    }

    /// Compiles a pattern in which `**` matches any number of folders.
    ///
    /// # Errors
    /// If the pattern is malformed.
    pub fn recursive(pattern: &str) -> Result<Self, PatternError> {
        Self::compile(&clean_path(pattern), true).ok_or_else(|| PatternError(pattern.to_owned()))
    }

    fn compile(pattern: &str, is_recursive: bool) -> Option<Self> {
        let is_suffix = pattern.strip_prefix("**").is_some_and(|rest| !has_wildcards(rest));
        let (mut letters, mut parts) = (pattern.chars().peekable(), Vec::new());
        while let Some(letter) = letters.next() {
            match letter {
                '*' if is_recursive && letters.next_if_eq(&'*').is_some() => {
                    let is_any = letters.next_if_eq(&'/').is_none() && (is_suffix || letters.peek().is_none());
                    parts.push(if is_any { PatternPart::Anything } else { PatternPart::Folders });
                }
                '*' => parts.push(PatternPart::Star),
                '?' => parts.push(PatternPart::Letter { ranges: Vec::new(), is_negated: true }),
                '[' => {
                    let (is_negated, mut ranges) = (letters.next_if_eq(&'^').is_some(), Vec::new());
                    while ranges.is_empty() || letters.next_if_eq(&']').is_none() {
                        let first = unescape(letters.next()?, &mut letters)?;
                        let is_range = letters.next_if_eq(&'-').is_some();
                        ranges.push(first..=if is_range { unescape(letters.next()?, &mut letters)? } else { first });
                    }
                    parts.push(PatternPart::Letter { ranges, is_negated });
                }
                _ => match (unescape(letter, &mut letters)?, parts.last_mut()) {
                    (letter, Some(PatternPart::Text(text))) => text.push(letter),
                    (letter, _) => parts.push(PatternPart::Text(letter.into())),
                },
            }
        }
        Some(Self(parts))
    }

    /// Returns whether the pattern matches the whole path.
    pub fn matches(&self, path: impl AsRef<Path>) -> bool {
        let path = path.as_ref().to_string_lossy();
        let path = path.trim_matches('/');
        self.ends(path).last() == Some(&path.len())
    }

    /// Returns whether the pattern can match a path inside a folder.
    pub fn may_match_below(&self, dir: impl AsRef<Path>) -> bool {
        let dir = format!("{}/", dir.as_ref().to_string_lossy().trim_end_matches('/'));
        let (dir, mut ends) = (dir.trim_start_matches('/'), vec![0]);
        self.0.iter().any(|part| {
            let continues =
                matches!(part, PatternPart::Text(text) if ends.iter().any(|&at| text.starts_with(&dir[at..])));
            ends = part.advance(dir, &ends);
            dir.is_empty() || continues || ends.last() == Some(&dir.len())
        })
    }

    /// Returns the lengths of the matching prefixes of `path`, in ascending order.
    fn ends(&self, path: &str) -> Vec<usize> {
        // Most paths fail here, without an allocation.
        if self.0.iter().any(|part| matches!(part, PatternPart::Text(text) if !path.contains(text))) {
            return Vec::new();
        }
        self.0.iter().fold(vec![0], |ends, part| part.advance(path, &ends))
    }
}

fn unescape(letter: char, rest: &mut impl Iterator<Item = char>) -> Option<char> {
    if letter == '\\' { rest.next() } else { Some(letter) }
}

impl PatternPart {
    /// Returns where this part can end in `path` if it begins at one of the sorted `starts`. All
    /// starts advance together, so no pattern needs exponential time.
    fn advance(&self, path: &str, starts: &[usize]) -> Vec<usize> {
        let Some(&first) = starts.first() else { return Vec::new() };
        let later = (first..=path.len()).filter(|&at| path.is_char_boundary(at));
        let is_start = |at: usize| starts.binary_search(&at).is_ok();
        match self {
            Self::Text(text) => {
                starts.iter().filter(|&&at| path[at..].starts_with(text)).map(|at| at + text.len()).collect()
            }
            Self::Letter { ranges, is_negated } => {
                let fits = |it: &char| *it != '/' && ranges.iter().any(|range| range.contains(it)) != *is_negated;
                starts.iter().filter_map(|&at| Some(at + path[at..].chars().next().filter(fits)?.len_utf8())).collect()
            }
            Self::Star => {
                let mut is_open = false;
                let reaches = |&at: &usize| {
                    is_open = is_start(at) || (is_open && !path[..at].ends_with('/'));
                    is_open
                };
                later.filter(reaches).collect()
            }
            Self::Folders => later.filter(|&at| is_start(at) || path[..at].ends_with('/')).collect(),
            Self::Anything => later.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(file: &str) -> PathFilter {
        PathFilter::new(&ignore_patterns(file.as_bytes())).unwrap()
    }

    #[test]
    fn last_matching_pattern_decides() {
        for (file, excluded, included) in [
            ("\u{feff}/a/\r\n#b\r\n ./x/../c \r\n.\r\n../d", "a a/b c", "ab b/a #b d"),
            ("*.md\n!README*.md\nREADME-x.md", "a.md .md README-x.md a.md/b", "README.md d/a.md"),
            ("**/*.go", "a.go a/b/ä.go", "a.gox"),
            ("**.go", "a.go a/b.go", "ago"),
            ("a/**", "a/b a/b/c", "a"),
            ("a/**/z", "a/z a/b/c/z/y", "a/bz"),
            ("*\n! src/keep", "a src src/b", "src/keep src/keep/a "),
            ("t?[a-c][^x]\n\\*\n{a,b}", "täby * {a,b}", "t/by tady tabx a"),
        ] {
            for (paths, expected) in [(excluded, true), (included, false)] {
                paths.split(' ').for_each(|path| assert_eq!(filter(file).excludes(path), expected, "{file}: {path}"));
            }
        }
    }

    #[test]
    fn only_folders_with_exceptions_are_entered() {
        let filter = filter("*\n!a/*/keep\n!b/**/keep\n!cc/d/e");
        assert!(["a", "a/x", "b/x/y", "cc", "cc/d"].iter().all(|dir| filter.may_include_below(dir)));
        assert!(!["a/x/y", "c", "cc/x"].iter().any(|dir| filter.may_include_below(dir)));
    }

    #[test]
    fn sources_match_whole_paths() {
        let source = Wildcard::new("/**/a[[]0].*").unwrap();
        assert_eq!(["x/a[0].c", "x/y/a[0].c", "x/a[0].c/d"].map(|it| source.matches(it)), [true, false, false]);
        assert!(!Wildcard::new(&"*a".repeat(100)).unwrap().matches("a".repeat(99)));
        assert!(["[", "[]", "[a-", "a\\"].iter().all(|it| Wildcard::new(it).is_err()));
    }
}
