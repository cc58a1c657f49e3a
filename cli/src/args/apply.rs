//! Flags of `weft apply` and `weft export`.

use std::path::PathBuf;

use clap::Args;
use clap::builder::PossibleValuesParser;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft apply -f shop.toml --dry-run
  weft apply -f shop.toml")]
pub(crate) struct Apply {
    /// TOML file in the format of `weft export`, of at most 16 MiB. Use - for stdin.
    #[arg(long, short)]
    pub(crate) file: PathBuf,
    /// Validate the file and print the changes without making them.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Accept new subsets that match no registered instance.
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  weft export topics groups --all-namespaces")]
pub(crate) struct Export {
    /// Kinds of objects to export. Default: all.
    #[arg(value_name = "KIND", value_parser = PossibleValuesParser::new(crate::apply::kind_keys()))]
    pub(crate) kinds: Vec<String>,
    /// Export every namespace instead of only --namespace.
    #[arg(long)]
    pub(crate) all_namespaces: bool,
}
