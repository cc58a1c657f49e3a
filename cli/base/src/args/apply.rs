//! Flags of `weft apply` and `weft export`.

use std::path::PathBuf;

use clap::Args;
use clap::builder::PossibleValuesParser;

/// The kinds of resources that `weft export` can select.
pub const RESOURCE_KINDS: [&str; 7] = ["topics", "schemas", "groups", "services", "handlers", "schedules", "roles"];

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft apply -f shop.toml --dry-run
  weft apply -f shop.toml")]
pub struct Apply {
    /// TOML file in the format of `weft export`, of at most 16 MiB. Use - for stdin.
    #[arg(long, short)]
    pub file: PathBuf,
    /// Validate the file and print the changes without making them.
    #[arg(long)]
    pub dry_run: bool,
    /// Accept new subsets that match no registered instance.
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  weft export topics groups --all-namespaces")]
pub struct Export {
    /// Kinds of objects to export. Default: all.
    #[arg(value_name = "KIND", value_parser = PossibleValuesParser::new(RESOURCE_KINDS))]
    pub kinds: Vec<String>,
    /// Export every namespace instead of only --namespace.
    #[arg(long)]
    pub all_namespaces: bool,
}
