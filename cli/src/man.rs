//! `weft man`: the manual pages of all commands.

use std::path::Path;

use serde_json::json;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;

/// Writes `weft.1` and one page per command into `dir`, creating the directory if needed.
pub(crate) fn run(dir: &Path, output: &mut Output) -> Result<(), Failure> {
    std::fs::create_dir_all(dir)?;
    clap_mangen::generate_to(super::command(), dir)?;
    output.print_result(
        &json!({"dir": dir}),
        format_args!("wrote man pages to {}; view them with: man -l {0}/weft.1", dir.display()),
    )
}
