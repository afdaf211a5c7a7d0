//! Checks the Markdown pages: the index lists them, and their links lead somewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::{report, root};

const INDEX: &str = "docs/SUMMARY.md";

/// The folders without pages of the project: build output, and the files of a third party.
const FOREIGN: [&str; 2] = ["target", "xterm"];

/// Returns all Markdown files in a folder, without those in hidden folders.
fn pages_in(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || FOREIGN.contains(&name.as_str()) {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            found.extend(pages_in(&entry.path()));
        } else if entry.path().extension().is_some_and(|extension| extension == "md") {
            found.push(entry.path().canonicalize().unwrap());
        }
    }
    found
}

/// Returns the lines outside of code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Returns the targets of the links and pictures, except those on other sites.
fn local_links(text: &str) -> Vec<&str> {
    let outside_code = prose(text).flat_map(|line| line.split('`').step_by(2));
    let targets = outside_code.flat_map(|part| part.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains(':')).collect()
}

/// Returns the anchors that GitHub and mdBook give to the headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for title in prose(text).filter_map(|line| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' ')) {
        let name =
            title.to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "");
        let mut anchor = name.clone();
        let mut repeats = 0;
        while !found.insert(anchor) {
            repeats += 1;
            anchor = format!("{name}-{repeats}");
        }
    }
    found
}

/// Returns the file to which a link of `page` leads, if it exists.
fn file_of(page: &Path, link: &str) -> Option<PathBuf> {
    match link.split('#').next()? {
        "" => Some(page.to_owned()),
        path => page.parent()?.join(path).canonicalize().ok(),
    }
}

#[test]
fn index_lists_every_page() {
    let index = root().join(INDEX).canonicalize().unwrap();
    let text = fs::read_to_string(&index).unwrap();
    let listed: BTreeSet<_> = local_links(&text).into_iter().filter_map(|link| file_of(&index, link)).collect();
    let missing = pages_in(&root()).into_iter().filter(|page| *page != index && !listed.contains(page));
    report(&missing.map(|page| format!("{}: add this page to {INDEX}", page.display())).collect::<Vec<_>>());
}

#[test]
fn links_lead_to_existing_files_and_headings() {
    let read = |page: PathBuf| (page.clone(), fs::read_to_string(page).unwrap());
    let pages: BTreeMap<_, _> = pages_in(&root()).into_iter().map(read).collect();
    let headings: BTreeMap<_, _> = pages.iter().map(|(page, text)| (page, anchors(text))).collect();
    let mut problems = Vec::new();
    for (page, text) in &pages {
        for link in local_links(text) {
            let exists = file_of(page, link).is_some_and(|file| match link.split_once('#') {
                Some((_, anchor)) => headings.get(&file).is_some_and(|known| known.contains(anchor)),
                None => true,
            });
            if !exists {
                problems.push(format!("{}: the target of the link {link} does not exist", page.display()));
            }
        }
    }
    report(&problems);
}

#[test]
fn links_are_found_only_outside_of_code() {
    let text = "[`a`](a.md#b) `[c](c.md)` ![d](d.png) [e](https://example.com)\n```\n[f](f.md)\n```\n[g](#g)";
    assert_eq!(local_links(text), ["a.md#b", "d.png", "#g"]);
}

#[test]
fn anchors_lose_punctuation_and_count_repeats() {
    let text = "# To 0.2.0\n```\n# comment\n```\n## Docker's `pre_start`\n### To 0.2.0\n#hashtag";
    assert_eq!(Vec::from_iter(anchors(text)), ["dockers-pre_start", "to-020", "to-020-1"]);
}
