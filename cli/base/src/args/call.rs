//! `weft call`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::parse_time;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft call shop.Cart   # list its methods
  weft call shop.Cart/Get --data '{\"id\": \"c7\"}'
  weft call shop.Cart/Import --data '{\"id\": 1}' --data '{\"id\": 2}'
  cat lines.json | weft call shop.Cart/Import --data - --header tenant=blue
  weft call shop.Cart/Checkout --idempotency-key $(uuidgen) --async   # prints the call's ID
  weft call --get ID --wait 1m")]
pub struct Call {
    /// Fully qualified gRPC service name and method. A service name alone lists its methods.
    #[arg(value_name = "SERVICE/METHOD", required_unless_present_any = ["get", "cancel", "list_failed", "redrive"])]
    pub method: Option<String>,
    /// Request message as JSON. For a client-streaming method, repeat the flag or put several messages in one value.
    /// Use - to read one message per line from stdin. Default: {}.
    #[arg(long, value_name = "JSON")]
    pub data: Vec<String>,
    /// Print errors as {"code", "message", "retry"} on stderr. The code is a Weft error code or the gRPC status that
    /// the service returned. If a value follows, it is also used as the request, like --data.
    #[arg(long, value_name = "JSON", num_args = 0..=1, default_missing_value = "")]
    pub json: Vec<String>,
    /// The service's .proto file, for servers without gRPC reflection. Default: use reflection.
    #[arg(long, value_name = "FILE")]
    pub proto: Option<PathBuf>,
    /// Directory to search for imports, in addition to the .proto file's own. Repeatable.
    #[arg(long = "proto-path", value_name = "DIR", requires = "proto")]
    pub proto_paths: Vec<PathBuf>,
    /// gRPC metadata to send. If the name ends in -bin, the value must be base64. Repeatable.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    pub headers: Vec<String>,
    /// Deadline of the call.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_time)]
    pub timeout: Duration,
    /// Start the call at most once for this key, if the service has an idempotency window. Default: no key.
    #[arg(long, value_name = "KEY")]
    pub idempotency_key: Option<String>,
    /// Queue the call and print its ID. Weft makes the call when an instance is available. Calls with the same
    /// `--header weft-key=KEY` keep their order.
    #[arg(long = "async")]
    pub is_async: bool,
    /// Print a queued call as JSON, with its response once it has one.
    #[arg(long, value_name = "ID", conflicts_with_all = ["method", "data", "is_async", "cancel"])]
    pub get: Option<String>,
    /// With --get, wait up to this long for the call to end, and fail if it does not. Default: do not wait.
    #[arg(long, value_name = "TIME", value_parser = parse_time, requires = "get", conflicts_with = "method")]
    pub wait: Option<Duration>,
    /// Cancel a queued call that has not started.
    #[arg(long, value_name = "ID", conflicts_with_all = ["method", "data", "is_async"])]
    pub cancel: Option<String>,
    /// List a service's queued calls that have failed or expired, or whose outcome is unknown, as one JSON object per line.
    #[arg(long, value_name = "SERVICE", conflicts_with_all = ["method", "data", "is_async", "get", "cancel"])]
    pub list_failed: Option<String>,
    /// Queue failed, expired or unknown calls again. A call whose outcome is unknown may then run twice.
    #[arg(long, value_name = "ID", num_args = 1..)]
    #[arg(conflicts_with_all = ["method", "data", "is_async", "get", "cancel", "list_failed"])]
    pub redrive: Vec<String>,
}
