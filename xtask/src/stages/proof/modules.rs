//! Which top-level modules of a crate a check uses, so that a change to another check does not make it run again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Context, Result};

use crate::commands::{output, root};

/// Declares and dispatches to all modules, so its references do not count.
const CRATE_ROOT: &str = "main";

/// The references between the top-level modules of a crate.
pub(super) struct ModuleGraph {
    directory: &'static str,
    /// The names that follow `crate::` or `super::` in each module. Those that are not modules are harmless.
    references: BTreeMap<String, BTreeSet<String>>,
    /// The file names of the Python and JavaScript programs that each module names.
    scripts: BTreeMap<String, BTreeSet<String>>,
}

impl ModuleGraph {
    /// Reads the sources in `directory`, which contains the crate's `main.rs`.
    pub(super) fn read(directory: &'static str) -> Result<ModuleGraph> {
        let listed = output("git", &["ls-files", "-z", "--cached", "--others", "--exclude-standard", directory])?;
        let mut sources = Vec::new();
        for path in listed.split_terminator('\0').filter(|path| path.ends_with(".rs") && root().join(path).is_file()) {
            sources.push((path, fs::read_to_string(root().join(path)).with_context(|| format!("read {path}"))?));
        }
        Ok(ModuleGraph::of(directory, sources))
    }

    fn of<'a>(directory: &'static str, sources: impl IntoIterator<Item = (&'a str, String)>) -> ModuleGraph {
        let mut references = BTreeMap::<String, BTreeSet<String>>::new();
        let mut scripts = BTreeMap::<String, BTreeSet<String>>::new();
        for (path, text) in sources {
            let module = path[directory.len() + 1..].split(['/', '.']).next().unwrap_or_default();
            references.entry(module.to_owned()).or_default().extend(referenced_names(&text));
            let names = text.split(['"', '/']).filter(|name| name.ends_with(".py") || name.ends_with(".js"));
            scripts.entry(module.to_owned()).or_default().extend(names.map(str::to_owned));
        }
        references.remove(CRATE_ROOT);
        ModuleGraph { directory, references, scripts }
    }

    pub(super) fn scripts_of(&self, module: &str) -> impl Iterator<Item = &String> {
        self.scripts.get(module).into_iter().flatten()
    }

    /// Returns the paths of those `candidates` that `module` does not use, even indirectly.
    pub(super) fn unused_by<'a>(&self, module: &str, candidates: impl IntoIterator<Item = &'a str>) -> Vec<String> {
        assert!(self.references.contains_key(module), "{} has no module {module}", self.directory);
        let mut used = BTreeSet::new();
        let mut pending = vec![module];
        while let Some(next) = pending.pop() {
            if used.insert(next) {
                pending.extend(self.references.get(next).into_iter().flatten().map(String::as_str));
            }
        }
        let unused = candidates.into_iter().filter(|candidate| !used.contains(candidate));
        unused.flat_map(|name| module_paths(self.directory, name)).collect()
    }
}

/// Returns the directory and the file that a module can have.
pub(super) fn module_paths(directory: &str, module: &str) -> [String; 2] {
    [format!("{directory}/{module}"), format!("{directory}/{module}.rs")]
}

/// Returns the name after each `crate::` and `super::`, and all names of a `use` list that follows one.
fn referenced_names(text: &str) -> BTreeSet<String> {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    let mut names = BTreeSet::new();
    for prefix in ["crate::", "super::"] {
        for (at, _) in text.match_indices(prefix) {
            let rest = &text[at + prefix.len()..];
            let end = if rest.starts_with('{') { rest.find(';') } else { rest.find(is_separator) };
            names.extend(rest[..end.unwrap_or(rest.len())].split(is_separator).map(str::to_owned));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_paths_and_use_lists_but_not_the_crate_root() {
        let sources = [
            ("src/main.rs", "crate::e::run();"),
            ("src/a/mod.rs", "use crate::{\n    shared,\n    b::Item,\n};\nuse weft::e; use crate::main;"),
            ("src/a/inner/part.rs", "super::super::super::c::run()"),
            ("src/shared.rs", "use super::d; use crate::a;"),
            ("src/b.rs", ""),
            ("src/e.rs", "use crate::a;"),
        ];
        let graph = ModuleGraph::of("src", sources.map(|(path, text)| (path, text.to_owned())));
        let checks = ["a", "b", "c", "d", "e"];
        assert_eq!(graph.unused_by("a", checks), ["src/e", "src/e.rs"]);
        assert!(graph.unused_by("e", checks).is_empty());
        assert_eq!(graph.unused_by("b", checks).len(), 8);
    }
}
