//! `weft version` and `weft --version`.

use std::sync::LazyLock;

use serde_json::json;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_node::{set_version, version, version_with_commit};

/// The commit that this binary was built from, if the build script found it.
fn commit() -> Option<&'static str> {
    Some(env!("WEFT_BUILD_COMMIT")).filter(|commit| !commit.is_empty())
}

/// Makes this process report its version and commit. Must precede [`text`].
pub(crate) fn register() {
    set_version(env!("CARGO_PKG_VERSION"), commit());
}

/// Returns the version as the nodes report it.
pub(crate) fn text() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(version_with_commit);
    &TEXT
}

/// Prints the version and the commit.
pub(crate) fn run(output: &mut Output) -> Result<(), Failure> {
    output.print_result(&json!({"version": version(), "commit": commit()}), format_args!("weft {}", text()))
}
