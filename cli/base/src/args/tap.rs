//! The arguments of `weft tap`.

use clap::Args;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft tap shop.Cart
  weft tap http:shop --method 'POST /cart' --errors --json")]
pub struct Tap {
    /// Service name.
    pub service: String,
    /// Show only calls whose method or HTTP path contains this text. Default: all calls.
    #[arg(long, value_name = "TEXT")]
    pub method: Option<String>,
    /// Show only failures, client errors such as HTTP 404, and rejected or denied calls.
    #[arg(long)]
    pub errors: bool,
    /// Exit after this many calls. Default: no limit.
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
}
