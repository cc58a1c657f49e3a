//! Third-party programs, built once from their Go modules and cached outside the target directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// The error if `go` cannot be started.
const MISSING: &str = "there is no Go (https://go.dev), which builds what this check needs";

/// The source of a program.
pub(crate) struct Source {
    /// The lines of a `go.mod` below its name.
    pub(crate) module: String,
    /// Its package, or a file in this repository.
    pub(crate) package: String,
}

impl Source {
    /// Selects a package of a module. `module` includes the version, as in a `go.mod`.
    pub(crate) fn of(module: &str, package: &str) -> Source {
        Source { module: format!("go 1.27\n\nrequire {module}\n"), package: package.to_owned() }
    }
}

/// Returns the cache directory for the programs.
pub(crate) fn cache() -> Result<PathBuf> {
    let caches = match std::env::var_os("XDG_CACHE_HOME") {
        Some(directory) => PathBuf::from(directory),
        None => PathBuf::from(std::env::var_os("HOME").context("HOME is not set")?).join(".cache"),
    };
    Ok(caches.join("weft-e2e"))
}

/// Builds `program` if it is missing. Uses a wrapper module, because `go install` rejects modules with `replace`
/// directives.
///
/// # Errors
/// Go is not installed, or the build fails.
pub(crate) fn build(program: &Path, source: impl FnOnce() -> Result<Source>) -> Result<()> {
    if program.exists() {
        return Ok(());
    }
    let name = program.file_name().and_then(|name| name.to_str()).context("a program has a name")?;
    eprintln!("building {name} from its Go module; that takes minutes, once");
    let directory = cache()?.join("build").join(name);
    fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
    let Source { module, package } = source()?;
    fs::write(directory.join("go.mod"), format!("module weft.dev/e2e/{name}\n\n{module}"))?;
    let mut command = Command::new("go");
    command.current_dir(&directory).env("GOFLAGS", "-mod=mod");
    // Rename at the end, so that an interrupted build leaves no partial program.
    let fresh = program.with_extension("new");
    command.args(["build", "-trimpath", "-ldflags=-s -w", "-o"]).arg(&fresh).arg(&package);
    let status = command.status().context(MISSING)?;
    ensure!(status.success(), "go build {package} ended with {status}");
    fs::rename(&fresh, program).with_context(|| format!("put {} in its place", program.display()))
}
