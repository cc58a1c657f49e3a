//! The version that a node reports.

use std::sync::OnceLock;

/// The version of this binary.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The executable sets this at startup. A constant here would make every commit recompile all crates that depend on this one.
static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Sets the commit that the executable was built from. Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the version with the commit as SemVer build metadata, such as `0.5.0+1a2b3c4d`, or without if the commit is unknown.
pub fn version_with_commit() -> String {
    COMMIT.get().map_or_else(|| VERSION.to_owned(), |commit| format!("{VERSION}+{commit}"))
}
