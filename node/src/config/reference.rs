//! Generates `docs/reference/configuration.md` from the comments in `deploy/weft.toml`, and tests that the page is current.

#![allow(clippy::disallowed_methods, reason = "tests read and write files of the repository")]

use super::Config;

const TEMPLATE: &str = include_str!("../../../deploy/weft.toml");
const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/configuration.md");
/// The page is written by hand up to the end of this comment.
const MARKER_END: &str = "config:: -->\n";
const TABLE_HEAD: &str = "\n| Key | Default | Description |\n|---|---|---|\n";

/// The section headers and keys of the template, each with the comment above it. Keys and list entries are commented out
/// with a `#` and no space.
pub(super) fn documented_lines() -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    let mut comment = Vec::new();
    for line in TEMPLATE.lines() {
        if let Some(text) = line.strip_prefix("# ") {
            comment.push(text);
        } else {
            lines.extend((!line.is_empty()).then(|| (line.trim_start_matches('#'), comment.join(" "))));
            comment.clear();
        }
    }
    lines
}

/// Turns each path of a manual page into a link.
fn with_links(comment: &str) -> String {
    let link = |word: &str| match word.strip_prefix("docs/").and_then(|path| path.split_once(".md")) {
        Some((page, punctuation)) => format!("[{page}](../{page}.md){punctuation}"),
        None => word.to_owned(),
    };
    comment.split(' ').map(link).collect::<Vec<_>>().join(" ")
}

fn generated_part() -> String {
    let mut page = String::from("\n## Keys\n");
    page += TABLE_HEAD;
    let mut prefix = String::new();
    for (line, comment) in documented_lines() {
        assert!(comment.ends_with('.') && !comment.contains('|'), "`{line}` needs a sentence that fits a table cell");
        let comment = with_links(&comment);
        if let Some((key, default)) = line.split_once(" = ") {
            page += &format!("| `{prefix}{key}` | `{default}` | {comment} |\n");
        } else {
            let section = line.trim_matches(['[', ']']);
            prefix = if line.starts_with("[[") { String::new() } else { format!("{section}.") };
            page += &format!("\n### {section}\n\n{comment}\n{TABLE_HEAD}");
        }
    }
    page
}

#[test]
fn the_reference_page_is_current() {
    let page = std::fs::read_to_string(PAGE).expect("read the page");
    let (head, _) = page.split_once(MARKER_END).expect("the page has its marker");
    let expected = format!("{head}{MARKER_END}{}", generated_part());
    if std::env::var_os("WEFT_BLESS").is_some() {
        return std::fs::write(PAGE, expected).expect("write the page");
    }
    assert!(page == expected, "the page is outdated; run WEFT_BLESS=1 cargo xtask unit node config::");
}

#[test]
fn list_entries_are_documented_with_every_key_and_default() {
    let entries = documented_lines().into_iter().map(|(line, _)| line).skip_while(|line| !line.starts_with("[["));
    let documented: toml::Table = entries.collect::<Vec<_>>().join("\n").parse().expect("the entries are TOML");
    let mut config = Config::default();
    config.services.push(Default::default());
    config.thrift.ports.push(Default::default());
    let defaults = toml::Value::try_from(config).expect("the configuration is TOML");
    assert_eq!(documented["services"], defaults["services"]);
    assert_eq!(documented["thrift"]["ports"], defaults["thrift"]["ports"]);
}
