//! Links, anchors and file paths in the manual resolve, and so do the pages that the source names.

use std::{collections::BTreeMap, fs, path::Path};

use palisade_test_support::root;

use super::markdown::{Page, files, pages};

/// The directories that a path in backticks can start with.
const SOURCE_DIRS: [&str; 15] = [
    ".ci",
    "agent",
    "api",
    "chaos",
    "cli",
    "deploy",
    "docs",
    "examples",
    "libraries",
    "modules",
    "raft",
    "scheduler",
    "src",
    "state",
    "tests",
];

/// The anchors of a page's headings, as GitHub derives them.
fn anchors(page: &Page) -> Vec<String> {
    let mut seen = BTreeMap::<String, usize>::new();
    let headings = page.prose.iter().filter(|(_, line)| line.starts_with('#'));
    let anchor = |(_, line): &(usize, String)| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let slug = title.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "");
        let count = seen.entry(slug.clone()).and_modify(|count| *count += 1).or_default();
        if *count == 0 { slug } else { format!("{slug}-{count}") }
    };
    headings.map(anchor).collect()
}

/// The targets of a page's links inside the repository: line, path from the root, anchor.
fn links(page: &Page) -> Vec<(usize, String, String)> {
    let mut links = Vec::new();
    for (line, _, text) in page.spans().into_iter().filter(|(_, is_code, _)| !is_code) {
        let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for target in targets.filter(|target| !target.contains("://")) {
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let mut path: Vec<&str> = page.path.split('/').collect();
            if !file.is_empty() {
                path.pop();
            }
            for part in file.split('/').filter(|part| !matches!(*part, "" | ".")) {
                if part != ".." || path.pop().is_none() {
                    path.push(part);
                }
            }
            links.push((line, path.join("/"), anchor.to_owned()));
        }
    }
    links
}

fn is_source_path(text: &str) -> bool {
    text.split_once('/').is_some_and(|(first, _)| SOURCE_DIRS.contains(&first))
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c))
}

fn broken(page: &Page, all: &[Page]) -> Vec<String> {
    let mut problems = Vec::new();
    for (line, path, anchor) in links(page) {
        let has_anchor = |other: &Page| other.path == path && anchors(other).contains(&anchor);
        if !root().join(&path).exists() {
            problems.push(format!("{}:{line}: {path} does not exist", page.path));
        } else if !anchor.is_empty() && !all.iter().any(has_anchor) {
            problems.push(format!("{}:{line}: {path} has no heading #{anchor}", page.path));
        }
    }
    for (line, is_code, text) in page.spans() {
        if is_code && is_source_path(&text) && !root().join(&text).exists() {
            problems.push(format!("{}:{line}: {text} does not exist", page.path));
        }
    }
    problems
}

#[test]
fn links_anchors_and_source_paths_resolve() {
    let all = pages();
    let problems: Vec<String> = all.iter().flat_map(|page| broken(page, &all)).collect();
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn a_broken_link_anchor_or_path_is_reported() {
    let text = "# A `b`, c\n\n[fine](#a-b-c) [`fine`](../LICENSE) `[code](none.md)` `src/lib.rs`\n\n\
        [file](none.md) [anchor](#none) `src/none.rs`\n";
    let all = [Page::parse("docs/README.md", text)];
    let expected = [
        "docs/README.md:5: docs/none.md does not exist",
        "docs/README.md:5: docs/README.md has no heading #none",
        "docs/README.md:5: src/none.rs does not exist",
    ];
    assert_eq!(broken(&all[0], &all), expected);
}

#[test]
fn the_index_lists_every_page() {
    let index = fs::read_to_string(root().join("docs/README.md")).unwrap();
    let listed = links(&Page::parse("docs/README.md", &index));
    // A directory below a section has an index of its own.
    let is_top_level = |path: &String| path.matches('/').count() == 2;
    let mut missing = files("docs", ".md");
    missing.retain(|path| is_top_level(path) && !listed.iter().any(|link| link.1 == *path));
    assert!(missing.is_empty(), "add these pages to docs/README.md: {missing:?}");
}

#[test]
fn pages_named_in_hints_and_comments_exist() {
    let mut problems = Vec::new();
    for file in [".rs", ".service"].iter().flat_map(|suffix| files("", suffix)) {
        if file.starts_with("tests/manual") {
            continue;
        }
        let text = fs::read_to_string(root().join(&file)).unwrap();
        for (start, _) in text.match_indices("docs/") {
            let is_end = |c: char| !c.is_ascii_alphanumeric() && !"/._-".contains(c);
            let path = text[start..].split(is_end).next().unwrap().trim_end_matches('.');
            let is_page = Path::new(path).extension().is_some_and(|ending| ending == "md");
            if is_page && !root().join(path).exists() {
                problems.push(format!("{file}: {path} does not exist"));
            }
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}
