//! Rules for other files: the architecture page, the clippy bans, and paths of developer machines.

use std::fs;

use anyhow::{Context, Result};

use super::output;
use crate::bans;
use crate::commands::root;

pub(super) fn check(crates: &[String], violations: &mut Vec<String>) -> Result<()> {
    for directory in ["cluster", "node"] {
        let path = root().join(directory).join("clippy.toml");
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        bans_are_in_place(directory, &text, violations);
    }
    let architecture = fs::read_to_string(root().join("docs/ARCHITECTURE.md")).context("read docs/ARCHITECTURE.md")?;
    architecture_lists_crates(&architecture, |path| root().join(path).is_dir(), crates, violations);
    for path in output("git", &["ls-files"])?.lines() {
        if let Ok(text) = fs::read_to_string(root().join(path)) {
            names_no_local_path(path, &text, violations);
        }
    }
    Ok(())
}

pub(super) fn bans_are_in_place(directory: &str, text: &str, violations: &mut Vec<String>) {
    for ban in bans::METHODS.iter().chain(bans::TYPES) {
        if !text.contains(&format!("path = \"{ban}\"")) {
            violations.push(format!("{directory}/clippy.toml does not ban {ban}"));
        }
    }
}

/// `docs/ARCHITECTURE.md` lists every crate, and names no directory that does not exist.
pub(super) fn architecture_lists_crates(
    text: &str,
    exists: impl Fn(&str) -> bool,
    crates: &[String],
    violations: &mut Vec<String>,
) {
    let quoted: Vec<&str> = text.split('`').skip(1).step_by(2).collect();
    for path in quoted.iter().filter(|word| word.ends_with('/') && !word.starts_with('/') && !exists(word)) {
        violations.push(format!("docs/ARCHITECTURE.md names the directory {path}, which does not exist"));
    }
    for directory in crates {
        // Examples and patched dependencies are listed as a whole.
        let group = ["examples/", "stand-ins/"].into_iter().find(|group| directory.starts_with(group));
        let name = group.map_or(format!("{directory}/"), str::to_owned);
        if !quoted.contains(&name.as_str()) {
            violations.push(format!("docs/ARCHITECTURE.md does not list the crate `{name}`"));
        }
    }
}

/// Committed files must not name a directory of a developer's machine, configure a registry, or lock packages from
/// several sources.
pub(super) fn names_no_local_path(path: &str, text: &str, violations: &mut Vec<String>) {
    let directories =
        [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/tm", "p/wt/"), concat!("/tm", "p/weft-")];
    let is_lock = path.ends_with("Cargo.lock");
    let mut registry: Option<&str> = None;
    for (number, line) in text.lines().enumerate() {
        if directories.iter().any(|directory| line.contains(directory)) {
            violations.push(format!("{path}:{}: names a directory of a developer's machine", number + 1));
        }
        if is_lock && line.starts_with("source = ") && *registry.get_or_insert(line) != line {
            violations
                .push(format!("{path}:{}: the package's source differs from that of the other packages", number + 1));
        }
    }
    if path.starts_with(".cargo/") && (text.contains("[source") || text.contains("[registries")) {
        violations.push(format!("{path}: names a registry"));
    }
}
