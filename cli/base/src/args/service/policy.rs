//! The flags of `weft service configure` that change a policy.

use clap::{Args, ValueEnum};
use weft_sdk::RateLimit;

use crate::args::parse_time;

const RETRIES: &str = "Retries of idempotent calls";
const EJECTION: &str = "Outlier ejection";
const OVERLOAD: &str = "Overload protection";
const PLACEMENT: &str = "Zones and key ownership";
const REACH: &str = "Agents and browsers";
const DURABLE: &str = "Idempotency keys and queued calls";

#[derive(Debug, Default, Args)]
pub struct PolicyFlags {
    /// Apply the timeout, retry, overload, zone and idempotency flags to a method (Get, shop.Cart/Get) or an HTTP path
    /// prefix (/cart, 'POST /cart') only. Default: the whole service.
    #[arg(long)]
    pub method: Option<String>,
    /// Reset these groups of settings to their defaults, for the whole service or for --method. Separate them with
    /// commas.
    #[arg(long, value_enum, value_name = "SECTION", value_delimiter = ',')]
    pub clear: Vec<PolicySection>,

    /// Maximum number of attempts, including the first: 1 to 10. Default: the nodes' `calls.attempts_max` (3).
    #[arg(long, value_name = "N", help_heading = RETRIES)]
    pub attempts: Option<u32>,
    /// Statuses to retry, such as UNAVAILABLE, 503, 5xx or INTERNAL_ERROR. Default: all server errors.
    #[arg(long, value_name = "STATUS", value_delimiter = ',', help_heading = RETRIES)]
    pub retry_on: Vec<String>,
    /// Timeout of one attempt until its response begins. Default: 0s, none.
    #[arg(long, value_name = "TIME", value_parser = parse_millis, help_heading = RETRIES)]
    pub attempt_timeout: Option<u32>,
    /// Delay before the first retry, which doubles with each one. Default: 25ms.
    #[arg(long, value_name = "TIME", value_parser = parse_millis, help_heading = RETRIES)]
    pub retry_backoff: Option<u32>,
    /// Start a second attempt if the first has not responded within this time. Default: 0s, never.
    #[arg(long, value_name = "TIME", value_parser = parse_millis, help_heading = RETRIES)]
    pub hedge_after: Option<u32>,

    /// Whether failing instances are ejected from load balancing. Default: on.
    #[arg(long, value_enum, help_heading = EJECTION)]
    pub ejection: Option<Switch>,
    /// Number of consecutive failures that eject an instance. Default: 5.
    #[arg(long, value_name = "N", help_heading = EJECTION)]
    pub eject_after: Option<u32>,
    /// Duration of the first ejection, which doubles with each one. Default: 1s.
    #[arg(long, value_name = "TIME", value_parser = parse_millis, help_heading = EJECTION)]
    pub ejection_time: Option<u32>,
    /// Maximum duration of an ejection. Default: 60s.
    #[arg(long, value_name = "TIME", value_parser = parse_millis, help_heading = EJECTION)]
    pub ejection_time_max: Option<u32>,
    /// Maximum percentage of instances ejected at once. Default: 50.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent, help_heading = EJECTION)]
    pub ejected_percent_max: Option<u32>,

    /// Maximum number of calls in flight, per node. Default: no limit.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), help_heading = OVERLOAD)]
    pub max_concurrent: Option<u32>,
    /// Maximum number of calls that wait for --max-concurrent, per node. Default: 0.
    #[arg(long, value_name = "N", help_heading = OVERLOAD)]
    pub max_pending: Option<u32>,
    /// Enable a circuit breaker on each node. The --breaker flags imply this.
    #[arg(long, help_heading = OVERLOAD)]
    pub circuit_breaker: bool,
    /// Percentage of failed calls that opens the circuit. Default: 50.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent, help_heading = OVERLOAD)]
    pub breaker_failure_percent: Option<u32>,
    /// Minimum number of calls in 10s before the circuit can open. Default: 20.
    #[arg(long, value_name = "N", help_heading = OVERLOAD)]
    pub breaker_calls_min: Option<u32>,
    /// Time until an open circuit admits a probe call. Default: 5s.
    #[arg(long, value_name = "TIME", value_parser = parse_millis, help_heading = OVERLOAD)]
    pub breaker_open: Option<u32>,
    /// Calls per second in the whole cluster: N for all callers together, PRINCIPAL=N for one, '*=N' for each.
    /// Repeatable; replaces the list. Default: no limit.
    #[arg(long = "rate-limit", value_name = "[CALLER=]N", value_parser = parse_rate_limit, help_heading = OVERLOAD)]
    pub rate_limits: Vec<RateLimit>,

    /// Address that applications dial to reach the service, such as reviews:9080. Repeatable; replaces the list. ''
    /// clears it.
    #[arg(long = "alias", value_name = "HOST:PORT", value_delimiter = ',', help_heading = REACH)]
    pub aliases: Vec<String>,
    /// Let anyone call an HTTP service or its --method, also through the public listener. Default: off.
    #[arg(long, help_heading = REACH)]
    pub public: Option<Switch>,
    /// Keep callers' principals and addresses from a third party's service. Default: off.
    #[arg(long, help_heading = REACH)]
    pub external: Option<Switch>,

    /// Prefer instances in the zone of the client's node.
    #[arg(long, help_heading = PLACEMENT)]
    pub prefer_zone: bool,
    /// Spill over to other zones below this percentage of available instances. Implies --prefer-zone. Default: 70.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent, help_heading = PLACEMENT)]
    pub zone_available_percent: Option<u32>,
    /// With --balance owned, run the calls of one key one at a time. Default: false.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(help_heading = PLACEMENT)]
    pub serial: Option<bool>,
    /// With --balance owned, the number of slots that keys are hashed to: 1 to 4,096. Default: 256.
    #[arg(long, value_name = "N", help_heading = PLACEMENT)]
    pub slots: Option<u32>,
    /// With --balance owned, how long a call may keep running while its key moves to another instance: up to 1h.
    /// Default: 10s.
    #[arg(long, value_name = "TIME", value_parser = parse_millis, help_heading = PLACEMENT)]
    pub drain_timeout: Option<u32>,

    /// Start a call with an Idempotency-Key at most once, and keep its response for this long: 1s to 30d. Also enables
    /// queued calls. Default: 0s, off.
    #[arg(long, value_name = "TIME", value_parser = parse_millis, help_heading = DURABLE)]
    pub idempotency_window: Option<u32>,
    /// Maximum number of idempotency keys and queued calls that the service keeps. Default: 2,000,000.
    #[arg(long, value_name = "N", help_heading = DURABLE)]
    pub idempotency_keys_max: Option<u32>,
    /// Headers that identify a caller to the service, so that callers do not share keys. Separate them with commas.
    /// Default: none, and a retry must repeat the headers of its call.
    #[arg(long = "caller-header", value_name = "NAME", value_delimiter = ',', help_heading = DURABLE)]
    pub caller_headers: Vec<String>,
    /// Cookie that identifies a caller to the service, so that other cookies may change between retries. Default: none.
    #[arg(long, value_name = "NAME", help_heading = DURABLE)]
    pub caller_cookie: Option<String>,
    /// Claim of the bearer token that identifies a caller to the service, such as sub. Nodes verify the token with
    /// access.jwt. Default: none.
    #[arg(long, value_name = "NAME", help_heading = DURABLE)]
    pub caller_claim: Option<String>,
    /// Statuses that mean that a call did not run, so that it uses no key, or `none`. Separate them with commas.
    /// Default for a new window: 401,429,503+retry-after, or their gRPC equivalents.
    #[arg(long, value_name = "STATUS", value_delimiter = ',', help_heading = DURABLE)]
    pub not_run_on: Vec<String>,
    /// Whether calls can be queued. If off, `Prefer: respond-async` is left to the instance. Default: on.
    #[arg(long, value_enum, help_heading = DURABLE)]
    pub queue: Option<Switch>,
    /// How long a queued call may wait before it expires: 1s to 30d. Default for a new window: 7d.
    #[arg(long, value_name = "TIME", value_parser = parse_millis, help_heading = DURABLE)]
    pub queue_ttl: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    On,
    Off,
}

/// The values of `--clear`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PolicySection {
    Retry,
    Ejection,
    Timeout,
    Concurrency,
    CircuitBreaker,
    #[value(alias = "rate-limit")]
    RateLimits,
    Split,
    #[value(alias = "routes")]
    HeaderRoutes,
    Mirror,
    Fault,
    Zone,
    Ownership,
    #[value(alias = "idempotency")]
    Durable,
    All,
}

/// Parses a duration into 32-bit milliseconds. 0 has a meaning of its own, so a shorter time is not rounded to it.
pub(super) fn parse_millis(text: &str) -> Result<u32, String> {
    let time = parse_time(text)?;
    let millis = u32::try_from(time.as_millis()).ok().filter(|millis| *millis > 0 || time.is_zero());
    millis.ok_or_else(|| "expected 1ms to 49d, or 0s".to_owned())
}

/// Parses a whole percentage, with or without a percent sign.
pub(super) fn parse_share(text: &str) -> Option<u32> {
    text.strip_suffix('%').unwrap_or(text).parse().ok().filter(|percent| *percent <= 100)
}

/// Parses a percentage other than 0, which the API reads as the default.
pub(super) fn parse_percent(text: &str) -> Result<u32, String> {
    parse_share(text).filter(|percent| *percent > 0).ok_or_else(|| "expected a whole number from 1 to 100".to_owned())
}

fn parse_rate_limit(text: &str) -> Result<RateLimit, String> {
    let (caller, rate) = text.rsplit_once('=').unwrap_or(("", text));
    match rate.strip_suffix("/s").unwrap_or(rate).parse() {
        Ok(calls_per_second @ 1..) => Ok(RateLimit { calls_per_second, caller: caller.to_owned() }),
        _ => {
            Err("expected calls per second, such as 1000 or alice=50; to remove limits, use --clear rate-limits".into())
        }
    }
}
