//! Rules for the manual: `docs/SUMMARY.md` lists every page, and every link resolves.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::Result;

use super::output;
use crate::commands::root;

/// The directory of the manual.
const BOOK: &str = "docs/";
const SUMMARY: &str = "docs/SUMMARY.md";

/// The text of each Markdown file, by its path from the repository root.
pub(super) type Pages = BTreeMap<String, String>;

pub(super) fn check(violations: &mut Vec<String>) -> Result<()> {
    let mut pages = Pages::new();
    for path in output("git", &["ls-files", "--cached", "--others", "--exclude-standard", "*.md"])?.lines() {
        // Git still lists a file that was just deleted.
        if let Ok(text) = fs::read_to_string(root().join(path)) {
            pages.insert(path.to_owned(), text);
        }
    }
    summary_lists_every_page(&pages, violations);
    links_resolve(&pages, |path| root().join(path).exists(), violations);
    Ok(())
}

pub(super) fn summary_lists_every_page(pages: &Pages, violations: &mut Vec<String>) {
    let summary = pages.get(SUMMARY).map_or("", String::as_str);
    let mut listed = BTreeSet::new();
    for (line, target) in links(summary) {
        if !listed.insert(resolved(SUMMARY, &target)) {
            violations.push(format!("{SUMMARY}:{line}: {target} is listed twice"));
        }
    }
    for page in pages.keys().filter(|page| page.starts_with(BOOK) && *page != SUMMARY && !listed.contains(*page)) {
        violations.push(format!("{page}: {SUMMARY} does not list it"));
    }
}

/// Checks the file and anchor of every relative link. External links are not checked.
pub(super) fn links_resolve(pages: &Pages, exists: impl Fn(&str) -> bool, violations: &mut Vec<String>) {
    for (page, text) in pages {
        for (line, target) in links(text).into_iter().filter(|(_, target)| !target.contains(':')) {
            let (file, anchor) = target.split_once('#').unwrap_or((&target, ""));
            let path = if file.is_empty() { page.clone() } else { resolved(page, file) };
            let has_anchor = || pages.get(&path).is_some_and(|text| anchors(text).contains(anchor));
            let problem = if !exists(&path) {
                "does not exist"
            } else if page.starts_with(BOOK) && !path.starts_with(BOOK) {
                "is outside the manual; name the file without a link"
            } else if !anchor.is_empty() && !has_anchor() {
                "has no such heading"
            } else {
                continue;
            };
            violations.push(format!("{page}:{line}: {target} {problem}"));
        }
    }
}

/// The line number and target of each link in a page.
fn links(text: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let mut line = 1;
    // Text between backticks is code, and has no links.
    for (number, part) in prose(text).split('`').enumerate() {
        for (at, opens) in part.match_indices("](").filter(|_| number % 2 == 0) {
            let target = part[at + opens.len()..].split([')', ' ']).next().unwrap_or_default();
            found.push((line + part[..at].matches('\n').count(), target.to_owned()));
        }
        line += part.matches('\n').count();
    }
    found
}

/// The page with empty lines in place of its fenced blocks.
fn prose(text: &str) -> String {
    let mut is_code = false;
    let lines = text.lines().map(|line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        if is_code || is_fence { "" } else { line }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// The anchors of a page's headings, as both mdBook and GitHub generate them.
fn anchors(text: &str) -> BTreeSet<String> {
    let letter = |letter: char| match letter {
        ' ' => Some('-'),
        _ if letter.is_alphanumeric() || matches!(letter, '-' | '_') => Some(letter),
        _ => None,
    };
    let text = prose(text);
    let headings = text.lines().filter(|line| line.starts_with('#'));
    headings
        .map(|line| line.trim_start_matches('#').trim().to_lowercase().chars().filter_map(letter).collect())
        .collect()
}

/// Resolves a link in `page` to a path from the repository root.
fn resolved(page: &str, target: &str) -> String {
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            ".." => drop(parts.pop()),
            "." | "" => {}
            _ => parts.push(part),
        }
    }
    parts.join("/")
}
