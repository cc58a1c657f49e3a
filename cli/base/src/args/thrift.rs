//! `weft thrift`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use weft_cluster_registry::registry::names::THRIFT;

use super::parse_time;

#[derive(Debug, Subcommand)]
pub enum Thrift {
    /// Call a Thrift method with JSON arguments.
    ///
    /// The result is printed as one line of JSON. Fields are identified by name, enums by name or number, and binary
    /// values are base64. A map with struct or container keys is a list of pairs. If the method throws an exception,
    /// the command fails and prints the exception's fields.
    Call(ThriftCall),
    /// Print weft.thrift, the IDL of Weft's Thrift API.
    #[command(after_help = "Example:\n  weft thrift idl > weft.thrift")]
    Idl,
    /// Decode the messages in a captured Thrift connection.
    #[command(after_help = "Example:\n  weft thrift sniff --file captured.bin")]
    Sniff {
        /// File with the bytes that one side sent, from the start of the connection. Use - for stdin.
        #[arg(long, value_name = "FILE")]
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft thrift call Cart get --idl cart.thrift --data '{\"user\": \"u1\"}'
  weft thrift call Cart get --idl cart.thrift --address node2:7402 --tls-ca ca.pem")]
pub struct ThriftCall {
    /// Registered service name, with or without `thrift:`. Must match a service in the IDL, unless the IDL defines only
    /// one.
    #[arg(value_parser = |name: &str| Ok::<_, String>(name.strip_prefix(THRIFT).unwrap_or(name).to_owned()))]
    pub service: String,
    /// Method name.
    pub method: String,
    /// The .thrift file that defines the service. Includes are resolved in its directory.
    #[arg(long, value_name = "FILE")]
    pub idl: PathBuf,
    /// Method arguments as a JSON object, keyed by name. Use - to read it from stdin. Default: {}.
    #[arg(long, value_name = "JSON")]
    pub data: Option<String>,
    /// Print errors as {"code", "message", "retry"} on stderr. If a value follows, it is also used as the arguments,
    /// like --data.
    #[arg(long, value_name = "JSON", num_args = 0..=1, default_missing_value = "")]
    pub json: Vec<String>,
    /// Start the call at most once for this key, if the service has an idempotency window. Default: no key.
    #[arg(long, value_name = "KEY")]
    pub idempotency_key: Option<String>,
    /// Address of a node's Thrift listener.
    #[arg(long, value_name = "ADDR", env = "WEFT_THRIFT_ADDRESS", default_value = "127.0.0.1:7402")]
    pub address: String,
    /// Deadline of the call. Always overrides the service's own timeout.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_time)]
    pub timeout: Duration,
}
