//! The version of the running executable, which sets it at startup.
//!
//! With a constant, each commit would recompile all crates. With Cargo's versions, each release would rename all symbols, and so
//! invalidate the execution profile.

use std::sync::OnceLock;

static VERSION: OnceLock<&'static str> = OnceLock::new();
static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Sets the executable's version, and the commit that it was built from. Only the first call has an effect.
pub fn set_version(version: &'static str, commit: Option<&'static str>) {
    VERSION.get_or_init(|| version);
    COMMIT.get_or_init(|| commit.unwrap_or_default());
}

/// Returns the version, such as `0.5.0`. Tests, which set none, get the fixed version of the libraries.
pub fn version() -> &'static str {
    VERSION.get().unwrap_or(&env!("CARGO_PKG_VERSION"))
}

/// Returns the version with the commit as SemVer build metadata, such as `0.5.0+1a2b3c4d`, or without if the commit is unknown.
pub fn version_with_commit() -> String {
    match COMMIT.get() {
        Some(commit) if !commit.is_empty() => format!("{}+{commit}", version()),
        _ => version().to_owned(),
    }
}
