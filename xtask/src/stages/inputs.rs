//! The files that a stage's result depends on, and their hash.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

use super::areas::AreaCheck;
use super::stage::Stage;
use super::workspace::Workspace;
use crate::commands::{output, root, target_directory};
use crate::release::hex;

/// The files that affect every build. Patched dependencies are linked through third-party crates, which the graph omits.
const BUILD_SETTINGS: [&str; 5] = ["Cargo.toml", "Cargo.lock", ".cargo", ".ci/rustc-wrapper", "stand-ins"];

/// The inputs of a stage. Paths are files or directories, relative to the workspace root.
#[derive(Clone, Debug, Default)]
pub(super) struct Inputs {
    /// These packages, all workspace packages that they link, the build settings and the compiler.
    pub(super) packages: &'static [&'static str],
    /// If set, the candidate's commit stands for those files of `packages` whose area does not list this check.
    pub(super) area: Option<AreaCheck>,
    pub(super) paths: Vec<String>,
    /// Exceptions to `packages` and `paths`.
    pub(super) excluded: Vec<String>,
    /// Whether the stage uses the last commit. A pass then does not count for uncommitted changes once they are committed.
    pub(super) uses_commit: bool,
}

impl Inputs {
    pub(super) fn new(packages: &'static [&'static str], paths: &[&str]) -> Inputs {
        Inputs { packages, paths: paths.iter().map(|path| (*path).to_owned()).collect(), ..Inputs::default() }
    }

    pub(super) fn in_areas_of(self, check: AreaCheck) -> Inputs {
        Inputs { area: Some(check), ..self }
    }
}

/// The state of the working tree at one moment.
pub(super) struct TreeSnapshot {
    /// The SHA-256 of every file that Git does not ignore.
    pub(super) files: BTreeMap<String, String>,
    /// The hash of the last commit.
    pub(super) commit: String,
    /// The files that differ from the last commit.
    pub(super) uncommitted: BTreeSet<String>,
    /// The compiler's version and host, and the environment variables that change what is built or tested.
    pub(super) environment: String,
}

impl TreeSnapshot {
    pub(super) fn take() -> Result<TreeSnapshot> {
        let mut files = BTreeMap::new();
        let listed = output("git", &["ls-files", "-z", "--cached", "--others", "--exclude-standard"])?;
        // Git still lists a file that was just deleted.
        for path in listed.split_terminator('\0').filter(|path| root().join(path).is_file()) {
            let bytes = std::fs::read(root().join(path)).with_context(|| format!("read {path}"))?;
            files.insert(path.to_owned(), hex(&Sha256::digest(bytes)));
        }
        let uncommitted = super::changed::paths_since("HEAD")?.into_iter().collect();

        let affects_result =
            |name: &str| ["WEFT_", "CARGO_PROFILE_", "RUSTFLAGS"].iter().any(|it| name.starts_with(it));
        let variables: BTreeMap<_, _> =
            std::env::vars_os().filter(|(name, _)| affects_result(&name.to_string_lossy())).collect();
        let environment = format!("{}{variables:?}", output("rustc", &["--version", "--verbose"])?);
        let commit = output("git", &["rev-parse", "HEAD"])?.trim().to_owned();
        Ok(TreeSnapshot { files, commit, uncommitted, environment })
    }

    /// Returns the hash of a stage's command and inputs, or `None` if the stage declares no inputs.
    pub(super) fn hash(&self, workspace: &Workspace, stage: &Stage, candidate: &str) -> Option<String> {
        let inputs = stage.inputs.as_ref()?;
        let linked: BTreeSet<&str> = inputs.packages.iter().flat_map(|name| workspace.dependencies(name)).collect();
        let is_input = |file: &str| {
            let is_below = |path: &str| Path::new(file).starts_with(path);
            let is_linked = workspace.owner(file).is_some_and(|package| linked.contains(package.name.as_str()));
            let is_included = inputs.paths.iter().any(|path| is_below(path))
                || (!linked.is_empty() && BUILD_SETTINGS.into_iter().any(is_below))
                || (is_linked && inputs.area.as_ref().is_none_or(|check| check.covers(file)));
            is_included && !inputs.excluded.iter().any(|path| is_below(path))
        };

        let mut hasher = Sha256::new();
        let Stage { name, args, variables, expected_failure, .. } = stage;
        // Variables name binaries by their absolute paths, which differ between checkouts.
        let variables = format!("{variables:?}").replace(&*target_directory().to_string_lossy(), "target");
        hasher.update(format!("{name:?} {args:?} {variables} {expected_failure:?} {:?}\n", self.environment));
        if inputs.area.is_some() {
            hasher.update(candidate);
        }
        for (file, digest) in self.files.iter().filter(|(file, _)| is_input(file)) {
            let is_uncommitted = inputs.uses_commit && self.uncommitted.contains(file);
            hasher.update(format!("{file:?} {digest} {is_uncommitted}\n"));
        }
        Some(hex(&hasher.finalize()))
    }
}
