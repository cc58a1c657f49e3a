//! `weft service split`, `route`, `mirror` and `fault`.

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use weft_cluster_registry::policy::parse_subset;
use weft_sdk::{SplitTarget, Subset};

use super::policy::{Switch, parse_millis, parse_percent, parse_share};

/// The calls that a traffic command applies to.
#[derive(Debug, Args)]
pub struct PolicyScope {
    /// Service name.
    pub name: String,
    /// Apply to a method (Get, shop.Cart/Get) or an HTTP path prefix (/cart, 'POST /cart') only. Default: the whole
    /// service.
    #[arg(long)]
    pub method: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft service split shop.Cart version=v1:90 version=v2:10
  weft service split shop.Cart --clear")]
pub struct SplitService {
    #[command(flatten)]
    pub scope: PolicyScope,
    /// A subset (NAME=VALUE, with commas between metadata entries) and its share. The shares must add up to 100.
    #[arg(value_name = "SUBSET:PERCENT", value_parser = parse_split_target)]
    #[arg(required_unless_present_any = ["clear", "fallback"])]
    pub targets: Vec<SplitTarget>,
    /// Whether the other subsets take the calls of a subset whose instances are ejected, and its retries. Default: on for
    /// a new split, otherwise unchanged.
    #[arg(long, value_enum)]
    pub fallback: Option<Switch>,
    /// Remove the split.
    #[arg(long, conflicts_with_all = ["targets", "fallback"])]
    pub clear: bool,
    /// Accept subsets that have no instances yet.
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft service route shop.Cart --header x-canary=yes version=v2
  weft service route http:shop --cookie canary=yes version=v2
  weft service route shop.Cart --header x-canary=yes --remove")]
pub struct RouteService {
    #[command(flatten)]
    pub scope: PolicyScope,
    /// The instances that receive the calls: NAME=VALUE, with commas between metadata entries.
    #[arg(value_parser = parse_subset, required_unless_present_any = ["clear", "remove"])]
    pub subset: Option<Subset>,
    /// Header to match, in any of its values. Without a value, any value matches.
    #[arg(long, value_name = "NAME[=VALUE]", required_unless_present_any = ["clear", "cookie"])]
    pub header: Option<String>,
    /// Cookie to match. Without a value, any value matches.
    #[arg(long, value_name = "NAME[=VALUE]", conflicts_with = "header", value_parser = NonEmptyStringValueParser::new())]
    pub cookie: Option<String>,
    /// Remove the route for --header or --cookie.
    #[arg(long, conflicts_with = "subset")]
    pub remove: bool,
    /// Remove all header routes.
    #[arg(long, conflicts_with_all = ["subset", "header", "cookie", "remove"])]
    pub clear: bool,
    /// Accept a subset that has no instances yet.
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft service mirror shop.Cart version=v2 --percent 5")]
pub struct MirrorService {
    #[command(flatten)]
    pub scope: PolicyScope,
    /// The instances that receive the copies: NAME=VALUE, with commas between metadata entries.
    #[arg(value_parser = parse_subset, required_unless_present = "clear")]
    pub subset: Option<Subset>,
    /// Percentage of calls to copy.
    #[arg(long, default_value_t = 100, value_parser = parse_percent)]
    pub percent: u32,
    /// Stop mirroring. First deregister the subset's instances, or name or exclude them in a split.
    #[arg(long, conflicts_with_all = ["subset", "percent"])]
    pub clear: bool,
    /// Accept a subset that has no instances yet, or that the former subset receives real calls.
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft service fault shop.Cart --delay 2s --delay-percent 10 --abort-percent 1 --for 5m")]
#[command(group = ArgGroup::new("action").args(["delay", "abort_percent", "clear"]).required(true).multiple(true))]
pub struct FaultService {
    #[command(flatten)]
    pub scope: PolicyScope,
    /// Delay calls by this time, such as 2s. Default: no delay.
    #[arg(long, value_name = "TIME", value_parser = parse_millis)]
    pub delay: Option<u32>,
    /// Percentage of calls to delay. Default: 100.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent, requires = "delay")]
    pub delay_percent: Option<u32>,
    /// Percentage of calls to fail with UNREACHABLE (gRPC UNAVAILABLE, HTTP 503). Default: 0.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    pub abort_percent: Option<u32>,
    /// Time until the injection ends: 1s to 7d.
    #[arg(long = "for", value_name = "TIME", default_value = "10m", value_parser = parse_fault_duration)]
    pub duration_ms: u32,
    /// End the injection now.
    #[arg(long, conflicts_with_all = ["delay", "delay_percent", "abort_percent", "duration_ms"])]
    pub clear: bool,
}

fn parse_split_target(text: &str) -> Result<SplitTarget, String> {
    let parts = text.rsplit_once(':').and_then(|(subset, percent)| Some((subset, parse_share(percent)?)));
    let (subset, percent) = parts.ok_or("expected a subset and a whole percentage up to 100, such as version=v2:10")?;
    Ok(SplitTarget { subset: Some(parse_subset(subset)?), percent })
}

fn parse_fault_duration(text: &str) -> Result<u32, String> {
    let millis = parse_millis(text).ok().filter(|millis| (1_000..=7 * 24 * 3_600_000).contains(millis));
    millis.ok_or_else(|| "expected 1s to 7d".to_owned())
}
