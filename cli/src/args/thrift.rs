//! `weft thrift`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use weft_cluster::registry::names::THRIFT;

use super::parse_time;

#[derive(Debug, Subcommand)]
pub(crate) enum Thrift {
    /// Call a method of a Thrift service, with JSON.
    Call(ThriftCall),
    /// Print weft.thrift: the IDL of Weft's own API for Thrift clients.
    #[command(after_help = "Example:\n  weft thrift idl > weft.thrift")]
    Idl,
    /// Say what captured bytes of a Thrift connection are.
    #[command(after_help = "Example:\n  weft thrift sniff --file captured.bin")]
    Sniff {
        /// What one end has sent, from its first byte on; - is stdin.
        #[arg(long, value_name = "FILE")]
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft thrift call Cart get --idl cart.thrift --json '{\"user\": \"u1\"}'
  weft thrift call Cart get --idl cart.thrift --address node2:7402 --tls-ca ca.pem

The answer is printed as one line of JSON. Fields have their names, enums theirs or a number, binary is base64, and a map whose keys are
structs or containers is a list of pairs. An exception of the IDL is a failure with its fields.")]
pub(crate) struct ThriftCall {
    /// The service, as it is registered, with or without `thrift:`, and as the IDL has it; if that has one alone, it is that.
    #[arg(value_parser = |name: &str| Ok::<_, String>(name.strip_prefix(THRIFT).unwrap_or(name).to_owned()))]
    pub(crate) service: String,
    /// Its method.
    pub(crate) method: String,
    /// The file that has the service; those that it includes are found beside it.
    #[arg(long, value_name = "FILE")]
    pub(crate) idl: PathBuf,
    /// The arguments, by their names. Default {}.
    #[arg(long, value_name = "JSON", num_args = 0..=1, default_missing_value = "")]
    pub(crate) json: Vec<String>,
    /// The Thrift port of a node.
    #[arg(long, value_name = "ADDR", env = "WEFT_THRIFT_ADDRESS", default_value = "127.0.0.1:7402")]
    pub(crate) address: String,
    /// The deadline of the call. It takes the place of the service's own timeout, also when it is the default.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_time)]
    pub(crate) timeout: Duration,
}
