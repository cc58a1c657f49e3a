//! The commands of `weft handler`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::subscribe::parse_start;

#[derive(Debug, Subcommand)]
pub enum Handler {
    /// Push a consumer group's events to a service or webhook.
    ///
    /// The group is created if it does not exist. A gRPC service must implement weft.v1.EventHandler, and a Thrift
    /// service EventHandler from weft.thrift. Events wait while the service has no instance.
    ///
    /// A webhook must first pass the CloudEvents validation handshake (an OPTIONS request). It then receives each event
    /// as a POST request and acknowledges it with a 2xx status. An HTTP service receives the same requests, without the
    /// handshake.
    Bind(Bind),
    /// Stop pushing a consumer group's events. The group keeps its offsets.
    Unbind {
        /// Topic name.
        topic: String,
        /// Consumer group name.
        group: String,
        /// Unbind even if visitors of a public service can then call the handler's path. Default: ask, or fail without a terminal.
        #[arg(long, short)]
        yes: bool,
    },
    /// List handlers (push subscriptions) and their state.
    List {
        /// Topic name. Default: all topics.
        topic: Option<String>,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft handler bind orders billing shop.Billing/HandleBatch
  weft handler bind orders billing thrift:Billing/handle
  weft handler bind orders billing http:billing/events
  weft handler bind orders billing https://billing.example/events --secret-file billing.secret")]
pub struct Bind {
    /// Topic name.
    pub topic: String,
    /// Consumer group name.
    pub group: String,
    /// Destination: SERVICE/Handle (one event per call) or SERVICE/HandleBatch for gRPC, thrift:NAME/handle for Thrift,
    /// http:NAME/PATH for an HTTP service, or a webhook URL.
    #[arg(value_name = "SERVICE/METHOD|URL")]
    pub handler: String,
    /// Start position if the group is new. Default: earliest.
    #[arg(long, value_name = "earliest|now", value_parser = parse_start)]
    pub from: Option<weft_sdk::StartAt>,
    /// Push only events that match these conditions (syntax: `weft subscribe --help`). Default for a new group: all
    /// events.
    #[arg(long, value_name = "CONDITIONS", default_value = "", hide_default_value = true)]
    pub filter: String,
    /// Webhooks and HTTP services: use CloudEvents structured mode (application/cloudevents+json). Default: binary
    /// mode, with the attributes in HTTP headers.
    #[arg(long)]
    pub structured: bool,
    /// Webhooks: send events without the CloudEvents handshake. Requires admin on the cluster.
    #[arg(long)]
    pub skip_handshake: bool,
    /// Webhooks and HTTP services: sign requests (Standard Webhooks) with the secret in this file, or with its two
    /// secrets during a rotation. Each line is whsec_ and 24 to 64 random bytes in Base64. Default: keep the group's
    /// secrets, if it has any.
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// Bind even if the filter skips unhandled events, or visitors can then call the former path. Default: ask, or fail without a terminal.
    #[arg(long, short)]
    pub yes: bool,
}
