//! Rules for other files: the architecture page, the clippy bans, and paths of developer machines.

use std::fs;

use anyhow::{Context, Result};

use super::output;
use crate::bans;
use crate::commands::root;

pub(super) fn check(crates: &[String], broken: &mut Vec<String>) -> Result<()> {
    for folder in ["cluster", "node"] {
        let path = root().join(folder).join("clippy.toml");
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        bans_are_in_place(folder, &text, broken);
    }
    let map = fs::read_to_string(root().join("docs/ARCHITECTURE.md")).context("read docs/ARCHITECTURE.md")?;
    architecture_is_true(&map, |path| root().join(path).is_dir(), crates, broken);
    for path in output("git", &["ls-files"])?.lines() {
        if let Ok(text) = fs::read_to_string(root().join(path)) {
            nothing_of_this_machine(path, &text, broken);
        }
    }
    Ok(())
}

pub(super) fn bans_are_in_place(folder: &str, text: &str, broken: &mut Vec<String>) {
    for ban in bans::METHODS.iter().chain(bans::TYPES) {
        if !text.contains(&format!("path = \"{ban}\"")) {
            broken.push(format!("{folder}/clippy.toml does not ban {ban}"));
        }
    }
}

/// `docs/ARCHITECTURE.md` lists every crate, and names no directory that does not exist.
pub(super) fn architecture_is_true(
    text: &str,
    exists: impl Fn(&str) -> bool,
    crates: &[String],
    broken: &mut Vec<String>,
) {
    let quoted: Vec<&str> = text.split('`').skip(1).step_by(2).collect();
    for path in quoted.iter().filter(|word| word.ends_with('/') && !word.starts_with('/') && !exists(word)) {
        broken.push(format!("docs/ARCHITECTURE.md names the directory {path}, which does not exist"));
    }
    for directory in crates {
        // Examples and patched dependencies are listed as a whole.
        let group = ["examples/", "stand-ins/"].into_iter().find(|group| directory.starts_with(group));
        let name = group.map_or(format!("{directory}/"), str::to_owned);
        if !quoted.contains(&name.as_str()) {
            broken.push(format!("docs/ARCHITECTURE.md does not list the crate `{name}`"));
        }
    }
}

/// Nothing that is committed may name folders of a developer's machine, or packages from more than the one registry.
pub(super) fn nothing_of_this_machine(path: &str, text: &str, broken: &mut Vec<String>) {
    let folders = [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/tm", "p/wt/"), concat!("/tm", "p/weft-")];
    let is_lock = path.ends_with("Cargo.lock");
    let mut registry: Option<&str> = None;
    for (number, line) in text.lines().enumerate() {
        if folders.iter().any(|folder| line.contains(folder)) {
            broken.push(format!("{path}:{}: names a folder of a machine", number + 1));
        }
        if is_lock && line.starts_with("source = ") && *registry.get_or_insert(line) != line {
            broken.push(format!("{path}:{}: a package from another source than the others", number + 1));
        }
    }
    if path.starts_with(".cargo/") && (text.contains("[source") || text.contains("[registries")) {
        broken.push(format!("{path}: names a registry"));
    }
}
