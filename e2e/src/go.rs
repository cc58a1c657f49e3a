//! Programs of others, built once from their Go modules and kept outside the target folder.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// What is said where `go` cannot be started.
pub(crate) const MISSING: &str = "there is no Go (https://go.dev), which builds what this check needs";

/// What a program is built from.
pub(crate) struct Source {
    /// The lines of a `go.mod` below its name.
    pub(crate) module: String,
    /// Its package, or a file of ours.
    pub(crate) package: String,
    /// More flags for the linker.
    pub(crate) linked: String,
}

impl Source {
    /// A package of a module; `module` has its version behind it, as in a `go.mod`.
    pub(crate) fn of(module: &str, package: &str) -> Source {
        Source { module: format!("go 1.24\n\nrequire {module}\n"), package: package.to_owned(), linked: String::new() }
    }
}

/// Where the programs are kept.
pub(crate) fn cache() -> Result<PathBuf> {
    let caches = match std::env::var_os("XDG_CACHE_HOME") {
        Some(folder) => PathBuf::from(folder),
        None => PathBuf::from(std::env::var_os("HOME").context("HOME names no folder")?).join(".cache"),
    };
    Ok(caches.join("weft-e2e"))
}

/// Builds `program` if it is missing, in a module of our own: `go install` refuses modules that replace others.
///
/// # Errors
/// There is no Go, or it cannot build it.
pub(crate) fn build(program: &Path, source: impl FnOnce() -> Result<Source>) -> Result<()> {
    if program.exists() {
        return Ok(());
    }
    let name = program.file_name().and_then(|name| name.to_str()).context("a program has a name")?;
    eprintln!("builds {name} from its Go module; that takes minutes, once");
    let folder = cache()?.join("build").join(name);
    fs::create_dir_all(&folder).with_context(|| format!("make {}", folder.display()))?;
    let Source { module, package, linked } = source()?;
    fs::write(folder.join("go.mod"), format!("module weft.dev/e2e/{name}\n\n{module}"))?;
    let mut command = Command::new("go");
    command.current_dir(&folder).env("GOFLAGS", "-mod=mod");
    // Renamed at the end, so that what is there is whole.
    let fresh = program.with_extension("new");
    command.args(["build", "-trimpath", &format!("-ldflags=-s -w {linked}"), "-o"]).arg(&fresh).arg(&package);
    let status = command.status().context(MISSING)?;
    ensure!(status.success(), "go build {package} ended with {status}");
    fs::rename(&fresh, program).with_context(|| format!("put {} in its place", program.display()))
}
