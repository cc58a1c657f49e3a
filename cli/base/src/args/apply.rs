//! Flags of `weft apply` and `weft export`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::PossibleValuesParser;

use super::parse_time;

/// The kinds of resources that `weft export` can select.
pub const RESOURCE_KINDS: [&str; 8] =
    ["topics", "schemas", "groups", "services", "handlers", "schedules", "quotas", "roles"];

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft apply -f shop.toml --dry-run
  weft apply -f topics.toml -f services/
  weft apply -f shop/ --prune --dry-run")]
pub struct Apply {
    /// TOML or JSON files in the format of `weft export`, or directories of them. Use - for stdin. A line `---` separates
    /// documents. Repeatable; at most 16 MiB in all.
    #[arg(long, short, required = true, num_args = 1..)]
    pub file: Vec<PathBuf>,
    /// Delete the objects that the files omit from their namespaces, except topics. Roles and quotas are deleted only if
    /// the files list any.
    #[arg(long)]
    pub prune: bool,
    /// With --prune, also delete omitted topics and their events. This cannot be undone.
    #[arg(long, requires = "prune")]
    pub delete_topics: bool,
    /// Wait up to this long for the cluster to accept requests, such as 5m. Default: do not wait.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub wait: Option<Duration>,
    /// Validate the file and print the changes without making them.
    #[arg(long)]
    pub dry_run: bool,
    /// Accept new subsets that match no registered instance, public routes that overlap those of another namespace, and settings
    /// that end a Thrift service's sessions.
    #[arg(long)]
    pub force: bool,
    /// Apply changes that discard unhandled events, or open a handler's path to visitors. Default: ask, or fail without a terminal.
    #[arg(long, short)]
    pub yes: bool,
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
