//! Every command and flag, with its help: a file for each noun.

mod access;
mod backup;
mod ca;
mod call;
mod check;
mod cluster;
mod context;
mod file;
mod group;
mod handler;
mod namespace;
mod publish;
mod schedule;
mod schema;
mod service;
mod shard;
mod start;
mod subscribe;
mod target;
mod thrift;
mod tls;
mod topic;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

use super::health::Health;
pub(crate) use access::{Grant, Permission, Role, Token, TokenFlags};
pub(crate) use backup::Backup;
pub(crate) use ca::{Ca, CaFolders, Rotate};
pub(crate) use call::Call;
pub(crate) use check::{Check, SupportBundle, Top};
pub(crate) use cluster::{Cluster, Recover, Upgrade};
pub(crate) use context::Context;
pub(crate) use file::{File, Upload};
pub(crate) use group::{
    ConfigureGroup, CreateGroup, Group, GroupFlags, GroupStart, Order, Parked, ParkedEvents, SeekGroup,
};
pub(crate) use handler::Handler;
pub(crate) use namespace::{Namespace, Quota};
pub(crate) use publish::{AckLevel, Compression, Publish, Request, RequestAck};
pub(crate) use schedule::{CreateSchedule, Event, Schedule, TicketCommand};
pub(crate) use schema::{CompatibilityRule, Schema, SchemaFile, SchemaType};
pub(crate) use service::{BalanceBy, RegisterService, Service};
pub(crate) use shard::Shard;
pub(crate) use start::{Config, ConfigSource, Dev, Start, loopback};
pub(crate) use subscribe::{Since, Subscribe};
pub(crate) use target::TargetFlags;
pub(crate) use thrift::{Thrift, ThriftCall};
pub(crate) use tls::TlsFlags;
pub(crate) use topic::{RetentionFlags, Topic};

/// A service mesh and an event bus in one binary.
#[derive(Debug, Parser)]
#[command(
    name = "weft",
    version,
    // What every command takes stands behind what a command takes itself.
    next_display_order = 500,
    after_help = "The exit code is 0, or 1 with one line on stderr that says why. A question to the cluster is tried for 10 s, at the next node where one cannot answer; after 2 s stderr says what it waits for.\n\nTry it: `weft dev` starts a cluster of three nodes on this machine."
)]
pub(crate) struct Cli {
    /// The context to take: which cluster is meant, and who asks. Flags and variables go before what it says. Without it the current
    /// one is taken, but not if --server names nodes.
    #[arg(long, global = true, value_name = "NAME", env = "WEFT_CONTEXT")]
    pub(crate) context: Option<String>,
    #[command(flatten)]
    pub(crate) target: TargetFlags,
    /// Print JSON for machines; a failure is an object {"code", "message", "retry"} on stderr.
    // `weft call` has a flag of this name that takes a value; both are one to clap, so both have one type.
    #[arg(long, global = true, num_args = 0, default_missing_value = "")]
    pub(crate) json: Vec<String>,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a whole cluster in this process, to try things.
    Dev(Dev),
    /// Start a node.
    Start(Box<Start>),
    /// Create, change, list, look at and delete topics.
    #[command(subcommand)]
    Topic(Topic),
    /// Say what the events of topics must look like.
    #[command(subcommand)]
    Schema(Schema),
    /// Keep which clusters there are, and choose the one that commands are for.
    #[command(subcommand)]
    Context(Context),
    /// Keep a token for a context, once the cluster has taken it.
    #[command(after_help = "Examples:
  weft login                                   asks for the token and does not show it
  weft login --context prod < admin.token

The token is kept in the file of contexts, which only its owner can read.")]
    Login,
    /// Make, list and revoke the tokens by which clients show who they are.
    #[command(subcommand)]
    Token(Token),
    /// Say what roles allow.
    #[command(subcommand)]
    Role(Role),
    /// Give roles to clients, and take them away.
    #[command(subcommand)]
    Grant(Grant),
    /// Bound what the clients of namespaces take.
    #[command(subcommand)]
    Namespace(Namespace),
    /// Create, change, list, look at and delete consumer groups.
    #[command(subcommand)]
    Group(Group),
    /// Show how fast events come and are handled, how long they wait, and how many consumers they need.
    #[command(
        after_help = "Times are means of the last minute. Beside them stands what an M/M/c queue would do: docs/flow.md.

Example, with how many consumers 99 of 100 events are handled within 200 ms:\n  weft flow orders billing --within 200ms"
    )]
    Flow {
        /// The topic; all if not given.
        topic: Option<String>,
        /// The group; all of the topic if not given.
        group: Option<String>,
        /// Say how many consumers handle 99 % of events within this time.
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        within: Option<Duration>,
    },
    /// Push the events of groups to services and webhooks.
    #[command(subcommand)]
    Handler(Handler),
    /// Publish events to a topic.
    Publish(Box<Publish>),
    /// Look at delayed events, and cancel them.
    #[command(subcommand)]
    Event(Event),
    /// Publish an event at certain times, or again and again.
    #[command(subcommand)]
    Schedule(Schedule),
    /// Publish an event that asks for a reply, and print what comes.
    Request(Request),
    /// Print the events of a topic as they come.
    Subscribe(Subscribe),
    /// Upload files to topics, list and download them.
    #[command(subcommand)]
    File(File),
    /// Copy what the cluster holds to a folder or an S3 store, and bring it back.
    #[command(subcommand)]
    Backup(Backup),
    /// Register, list, look at and configure services and their instances.
    #[command(subcommand)]
    Service(Service),
    /// Call a method of a service, with JSON.
    Call(Call),
    /// Call Thrift services with JSON, and look at captured messages.
    #[command(subcommand)]
    Thrift(Thrift),
    /// Look at the cluster and move its shards.
    #[command(subcommand)]
    Cluster(Cluster),
    /// Look for what is wrong with this deployment, and say how to mend it.
    Check(Check),
    /// Show nodes, topics, groups and services with their rates, live.
    Top(Top),
    /// Pack what is needed to find a fault: configuration, status, metrics, logs. Secrets are left out.
    SupportBundle(Box<SupportBundle>),
    /// Say why something is as it is: who was held for dead and when, who took what over, where calls went.
    #[command(after_help = "Examples:
  weft why orders/3                                 a partition
  weft why orders/3/17                              an event: what each group has made of it
  weft why shard 17 --since 10m
  weft why shop.Cart                                a service
  weft why n1                                       a node
  weft why 4bf92f3577b34da6a3ce929d0e0e4736         a call, by the id of its trace (traceparent)
  weft why registry

All nodes that answer are asked. Each remembers what it has decided lately, for as long as it runs; the times are those of their
clocks, in UTC.")]
    Why {
        /// What it is about: a name or number, or two words as `node n1`, `service shop.Cart`, `shard 3` or `call ID`.
        #[arg(required = true, num_args = 1..=2)]
        about: Vec<String>,
        /// Only what was decided within this time.
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        since: Option<Duration>,
    },
    /// Ask the node on this machine whether it is ready for clients.
    Health(Health),
    /// Kubernetes runs it before it stops a pod: a node for which its StatefulSet has no place any more is drained and removed
    /// first, however long that takes. Any other only waits until balancers know that it goes.
    PreStop {
        /// The pod, which is the node's name.
        #[arg(env = "POD_NAME")]
        pod: String,
        /// How long balancers get.
        #[arg(long, value_name = "TIME", default_value = "3s", value_parser = parse_time)]
        pause: Duration,
    },
    /// Make the certificates that nodes need.
    #[command(subcommand)]
    Ca(Ca),
    /// Check a configuration, or print it in full.
    #[command(subcommand)]
    Config(Config),
    /// Look into the data folder of a node that is stopped.
    #[command(subcommand)]
    Shard(Shard),
    /// Let a cluster go on after a majority of its data folders is lost for good. Stop the nodes that are left first.
    Recover(Recover),
    /// Print a completion script for a shell.
    #[command(after_help = "Example:\n  weft completion bash > /etc/bash_completion.d/weft")]
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the manual into a folder, one page for each command.
    #[command(after_help = "Example:\n  weft man /usr/local/share/man/man1")]
    Man {
        /// The folder.
        dir: PathBuf,
    },
    /// Print the version of this binary.
    Version,
}

impl Command {
    /// Whether it asks the nodes that a context names. Others work without any, also while the file of contexts is broken.
    pub(crate) fn takes_context(&self) -> bool {
        !matches!(
            self,
            Command::Dev(_)
                | Command::Start(_)
                | Command::Context(_)
                | Command::Login
                | Command::Thrift(_)
                | Command::Health(_)
                | Command::Ca(_)
                | Command::Config(_)
                | Command::Shard(_)
                | Command::Recover(_)
                | Command::Completion { .. }
                | Command::Man { .. }
                | Command::Version
        )
    }
}

fn parse_server(text: &str) -> Result<String, String> {
    weft_sdk::server_address(text).map_err(|error| error.to_string())
}

/// Where a node listens.
pub(crate) fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| "write an address and a port, for example 127.0.0.1:7403".to_owned())
}

/// The longest time that is taken: no clock ends within so much more.
const TIME_MAX: Duration = Duration::from_secs(100 * 366 * 24 * 3_600);

/// A time as 5s, 500ms or 1m 30s; a bare number is seconds.
pub(crate) fn parse_time(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().map(Duration::from_secs);
    let time = seconds.or_else(|_| humantime::parse_duration(text));
    match time.map_err(|_| "write a number and a unit, for example 5s, 500ms or 1m".to_owned())? {
        time if time <= TIME_MAX => Ok(time),
        _ => Err("write 100 years at most".to_owned()),
    }
}

/// A size as 64KiB or 1MB; a bare number is bytes.
fn parse_size(text: &str) -> Result<u32, String> {
    let size = text.parse::<bytesize::ByteSize>().ok().and_then(|size| u32::try_from(size.as_u64()).ok());
    size.ok_or_else(|| "write a number of bytes below 4 GiB, or one with a unit, for example 65536 or 64KiB".to_owned())
}

/// Milliseconds of a time as `30s`.
fn parse_ms(text: &str) -> Result<u32, String> {
    let time = humantime::parse_duration(text).map_err(|error| format!("{error}; write 200ms, 30s or 5m"))?;
    u32::try_from(time.as_millis()).map_err(|_| "too long".to_owned())
}
