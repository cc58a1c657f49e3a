//! The definitions of all commands and flags. Doc comments here are the `--help` text.

mod access;
mod agent;
mod apply;
mod backup;
mod bench;
mod ca;
mod call;
mod chart;
mod check;
mod cluster;
mod context;
mod file;
mod get;
mod group;
mod handler;
mod health;
mod kafka_group;
mod kafka_source;
mod lock;
mod mirror;
mod namespace;
mod pending;
mod pod;
mod publish;
mod schedule;
mod schema;
mod service;
mod shard;
mod start;
mod subscribe;
mod tap;
mod target;
mod thrift;
mod time;
mod tls;
mod topic;
mod transaction;
mod user;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

pub use access::{AccessMode, Grant, Permission, Role, Token, TokenFlags};
pub use agent::{Agent, AgentPort};
pub use apply::{Apply, Export, RESOURCE_KINDS};
pub use backup::Backup;
pub use bench::{Bench, BenchCall, BenchConsume, BenchPublish, LoadFlags};
pub use ca::{Ca, CaDirectories, Rotate};
pub use call::Call;
pub use chart::{Cni, Controller, CreateSecrets};
pub use check::{Check, SupportBundle, Top};
pub use cluster::{Cluster, Recover, Scrub, Upgrade};
pub use context::Context;
pub use file::{File, Upload};
pub use get::Get;
pub use group::{
    ConfigureGroup, CreateGroup, Group, GroupFlags, GroupJob, GroupStart, Order, Parked, ParkedEvents, SeekGroup,
};
pub use handler::Handler;
pub use health::Health;
pub use kafka_group::{KafkaGroup, SeekKafkaGroup};
pub use kafka_source::{KafkaSasl, KafkaSourceArgs};
pub use lock::Lock;
pub use mirror::{Mirror, MirrorSourceArgs};
pub use namespace::{Namespace, Quota};
pub use pending::{Pending, PendingEvents};
pub use pod::{Inject, PodFlags};
pub use publish::{AckLevel, Compression, Publish, Request, RequestAck};
pub use schedule::{CreateSchedule, Event, Schedule, TicketCommand};
pub use schema::{CompatibilityRule, Schema, SchemaFile, SchemaType};
pub use service::{
    BalanceBy, ConfigureService, FaultService, MirrorService, PolicyFlags, PolicyScope, PolicySection, RegisterService,
    RouteService, Service, SplitService, Switch,
};
pub use shard::Shard;
pub use start::{Config, ConfigSource, DEV_PORT_DEFAULT, Dev, Start, loopback};
pub use subscribe::{Since, Subscribe};
pub use tap::Tap;
pub use target::TargetFlags;
pub use thrift::{Thrift, ThriftCall};
pub use tls::TlsFlags;
pub use topic::{RetentionFlags, Topic, TruncateTopic};
pub use transaction::Transaction;
pub use user::User;

/// A service mesh and an event bus in one binary.
#[derive(Debug, Parser)]
#[command(
    name = "weft",
    version,
    next_help_heading = crate::help::GLOBAL_HEADING,
    next_display_order = 500,
    after_help = "Run `weft dev` to start a local three-node cluster, and `weft COMMAND --help` for a command's \
     options.

Requests to the cluster are retried on other nodes for up to 10 seconds. On failure, weft prints \
     a one-line error to stderr and exits with status 1."
)]
pub struct Cli {
    /// Named context (servers and credentials) to use. Flags override its settings. So do environment variables,
    /// unless WEFT_SERVER is one of them. Default: the current context, unless --server is set.
    #[arg(long, global = true, value_name = "NAME", env = "WEFT_CONTEXT")]
    pub context: Option<String>,
    #[command(flatten)]
    pub target: TargetFlags,
    /// Print results as JSON, and errors as {"code", "message", "retry"} on stderr.
    // `weft call` has a `--json` that takes a value. Clap treats both as one argument, so they must have the same type.
    #[arg(long, global = true, num_args = 0, default_missing_value = "")]
    pub json: Vec<String>,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a local development cluster in one process.
    Dev(Dev),
    /// Run a node.
    Start(Box<Start>),
    /// Manage topics and their retention.
    #[command(subcommand)]
    Topic(Topic),
    /// Manage the schemas that validate a topic's events.
    #[command(subcommand)]
    Schema(Schema),
    /// Manage saved cluster connections (contexts).
    #[command(subcommand)]
    Context(Context),
    /// Verify a token and save it in a context.
    ///
    /// The token is read from --token, --token-file or stdin. It is saved in weft/contexts.toml under $XDG_CONFIG_HOME
    /// (default ~/.config), which only you can read.
    #[command(after_help = "Examples:
  weft login                                # prompt for the token without echoing it
  weft login --context prod < admin.token")]
    Login,
    /// Manage authentication tokens.
    #[command(subcommand)]
    Token(Token),
    /// Manage the users and passwords of Kafka clients (SCRAM).
    #[command(subcommand)]
    User(User),
    /// Manage roles for authorization (RBAC).
    #[command(subcommand)]
    Role(Role),
    /// Grant and revoke roles.
    #[command(subcommand)]
    Grant(Grant),
    /// Manage namespace quotas and rate limits.
    #[command(subcommand)]
    Namespace(Namespace),
    /// Manage consumer groups and dead-lettered events.
    #[command(subcommand)]
    Group(Group),
    /// List and abort the transactions of Kafka producers.
    #[command(subcommand)]
    Transaction(Transaction),
    /// Show the throughput, lag and latency of consumer groups.
    ///
    /// Times are averages over the last 30 to 60 seconds. For a single group, the predictions of an M/M/c queueing
    /// model are shown next to the measurements; see docs/events/queueing.md.
    #[command(after_help = "Example:
  weft flow orders billing --within 200ms   # consumers needed for a p99 of 200 ms")]
    Flow {
        /// Topic name. Default: all topics.
        topic: Option<String>,
        /// Consumer group name. Default: all groups of the topic.
        group: Option<String>,
        /// Estimate how many consumers are needed to process 99% of events within this time, such as 200ms. Default: no
        /// estimate.
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        within: Option<Duration>,
    },
    /// Manage push subscriptions to services and webhooks.
    #[command(subcommand)]
    Handler(Handler),
    /// Publish events to a topic.
    Publish(Box<Publish>),
    /// Inspect and cancel delayed events.
    #[command(subcommand)]
    Event(Event),
    /// Manage scheduled and recurring events (cron).
    #[command(subcommand)]
    Schedule(Schedule),
    /// Publish a request and print the replies (request-reply).
    Request(Request),
    /// Consume a topic and print its events.
    ///
    /// Without --group, the subscriber is an observer: it receives every event and acknowledges nothing. With --group,
    /// the members of the consumer group share the events, and each event is acknowledged after it is printed.
    Subscribe(Subscribe),
    /// Print the latest event of a key in a compacted topic.
    Get(Get),
    /// Run a command while holding a lock on a key of a compacted topic.
    Lock(Lock),
    /// Upload, list and download files stored in topics.
    #[command(subcommand)]
    File(File),
    /// Create and update topics, services and more from a file.
    ///
    /// Validates the whole file before it changes anything, and deletes no objects.
    Apply(Apply),
    /// Print topics, services and more as a file for `weft apply`.
    Export(Export),
    /// Back up to a directory or S3, and restore.
    #[command(subcommand)]
    Backup(Backup),
    /// Keep a standby cluster, and switch to it.
    #[command(subcommand)]
    Mirror(Box<Mirror>),
    /// Manage service discovery and load balancing.
    #[command(subcommand)]
    Service(Service),
    /// Call a gRPC method with a JSON request.
    ///
    /// The request and response types come from gRPC reflection, or from --proto. Each response message is printed as
    /// one line of JSON.
    Call(Call),
    /// Call Thrift services and decode captured messages.
    #[command(subcommand)]
    Thrift(Thrift),
    /// Inspect, scale and upgrade the cluster.
    #[command(subcommand)]
    Cluster(Cluster),
    /// Diagnose deployment problems and suggest fixes.
    ///
    /// Checks the cluster and the nodes on this machine. Clocks, certificates, open files, disk and network are checked
    /// only locally, so run it on every machine.
    ///
    /// Exits with status 1 if any result is `bad`. A `warn` result works now, but will fail later or after another
    /// failure.
    Check(Check),
    /// Measure the cluster's throughput and latency.
    ///
    /// Puts real load on the cluster, with a temporary topic or service that it removes again. Exits with status 1 if
    /// any request fails.
    #[command(subcommand)]
    Bench(Bench),
    /// Show live rates for nodes, topics, groups and services.
    ///
    /// On a terminal the display is full-screen: Tab selects the next table, the arrow keys scroll, and q quits.
    Top(Top),
    /// Give an unmodified application an identity and TLS.
    ///
    /// Runs beside the application until SIGTERM. It encrypts the application's connections, gives them the identity
    /// of --token-file, and admits incoming ones by the cluster's roles.
    Agent(Box<Agent>),
    /// Add the agent to Kubernetes manifests.
    ///
    /// Prints the changed manifests for `kubectl apply`, and contacts no cluster. Pass workloads together with their
    /// Services. The agents trust the CA certificates of --tls-ca.
    Inject(Inject),
    /// Print a summary of each call to a service, from all nodes.
    ///
    /// Shows no bodies, headers or query strings. Requires the `tap` permission.
    Tap(Tap),
    /// Collect configuration, status, metrics and logs in an archive.
    ///
    /// Secrets are redacted, but the names of topics, services and nodes are not, so review the archive before you
    /// share it. Anything that could not be collected is listed in missing.txt.
    SupportBundle(Box<SupportBundle>),
    /// Explain recent failovers, elections and routing decisions.
    ///
    /// Queries every reachable node. Each node keeps its recent decisions in memory until it restarts. Times come from
    /// the nodes' clocks and are in UTC.
    #[command(after_help = "Examples:
  weft why orders/3                           # a partition
  weft why orders/3/17                        # an event: its state in each consumer group
  weft why shard 17 --since 10m
  weft why shop.Cart                          # a service
  weft why n1                                 # a node
  weft why 4bf92f3577b34da6a3ce929d0e0e4736   # a call, by its trace ID (traceparent)
  weft why registry                           # the cluster metadata store")]
    Why {
        /// Subject to explain: a name or number, or a kind and a name, such as `node n1`, `service shop.Cart`, `shard
        /// 3` or `call ID`.
        #[arg(required = true, num_args = 1..=2)]
        about: Vec<String>,
        /// Show only decisions made within this time, such as 10m. Default: all recorded decisions.
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        since: Option<Duration>,
    },
    /// Check whether the local node is ready (health probe).
    ///
    /// Exits with status 0 if the node is ready for clients. Otherwise prints the reason and exits with status 1.
    Health(Health),
    /// Prepare a pod for shutdown (Kubernetes preStop hook).
    ///
    /// If the StatefulSet was scaled down, drains the node and removes it from the cluster, however long that takes.
    /// Otherwise waits until the node is safe to stop, for at most --wait.
    PreStop {
        /// Pod name, which is also the node name.
        #[arg(env = "POD_NAME")]
        pod: String,
        /// Minimum time to wait, so that load balancers stop sending new connections.
        #[arg(long, value_name = "TIME", default_value = "3s", value_parser = parse_time)]
        pause: Duration,
        /// Maximum time to wait for other replicas to return or catch up, if the cluster needs this node for a quorum.
        #[arg(long, value_name = "TIME", env = "PRE_STOP_WAIT", default_value = "0s", value_parser = parse_time)]
        wait: Duration,
    },
    /// Generate the CAs, the admin token and the ports' certificate as Kubernetes Secrets.
    ///
    /// Creates them in the namespace of the pod that it runs in. Replaces only the certificate.
    CreateSecrets(CreateSecrets),
    /// Apply the ObjectSets of the Kubernetes cluster.
    ///
    /// Runs in a pod until it gets SIGTERM, and reports the results in each set's status. Needs an admin token.
    Controller(Controller),
    /// Install the packet rules of injected pods from outside.
    #[command(subcommand)]
    Cni(Cni),
    /// Create a certificate authority (CA) and issue certificates.
    #[command(subcommand)]
    Ca(Ca),
    /// Validate or print a node's configuration.
    #[command(subcommand)]
    Config(Config),
    /// Inspect the data directory of a stopped node.
    #[command(subcommand)]
    Shard(Shard),
    /// Recover a cluster from permanent quorum loss.
    ///
    /// Use this only if a majority of the data directories is permanently lost. Acknowledged events can be lost. Stop
    /// all surviving nodes first. Without --yes, the command only prints its plan.
    ///
    /// The previous state is saved in DIR/before-recovery. Nodes that are not part of the recovery are permanently
    /// excluded, and can rejoin only with an empty data directory.
    Recover(Recover),
    /// Print a shell completion script.
    #[command(after_help = "Example:\n  weft completion bash > /etc/bash_completion.d/weft")]
    Completion {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write man pages for all commands.
    #[command(after_help = "Example:\n  weft man /usr/local/share/man/man1")]
    Man {
        /// Output directory. Created if it does not exist.
        dir: PathBuf,
    },
    /// Print the version of this binary.
    Version,
}

impl Command {
    /// Whether the command connects to the cluster of a context. The others work even if the contexts file is invalid.
    pub fn takes_context(&self) -> bool {
        !matches!(
            self,
            Command::Dev(_)
                | Command::Start(_)
                | Command::Context(_)
                | Command::Login
                | Command::Thrift(_)
                | Command::Health(_)
                | Command::Ca(_)
                | Command::Cni(_)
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

/// Parses a listen address.
pub fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| "expected an IP address and a port, such as 127.0.0.1:7403".to_owned())
}

/// The longest accepted duration. Adding it to the current time cannot overflow.
const TIME_MAX: Duration = Duration::from_secs(100 * 366 * 24 * 3_600);

/// Parses a duration such as 5s, 500ms or 1m 30s. A bare number is seconds.
pub fn parse_time(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().map(Duration::from_secs);
    let time = seconds.or_else(|_| humantime::parse_duration(text));
    match time.map_err(|_| "expected a number and a unit, such as 5s, 500ms or 1m".to_owned())? {
        time if time <= TIME_MAX => Ok(time),
        _ => Err("the maximum is 100 years".to_owned()),
    }
}

/// Parses a size such as 64KiB or 1MB. A bare number is bytes.
fn parse_size(text: &str) -> Result<u32, String> {
    let size = text.parse::<bytesize::ByteSize>().ok().and_then(|size| u32::try_from(size.as_u64()).ok());
    size.ok_or_else(|| "expected a size below 4 GiB, such as 65536 or 64KiB".to_owned())
}

/// Parses a duration such as `30s` into milliseconds.
fn parse_ms(text: &str) -> Result<u32, String> {
    let time = humantime::parse_duration(text)
        .map_err(|error| format!("{error}; expected a duration such as 200ms, 30s or 5m"))?;
    u32::try_from(time.as_millis()).map_err(|_| "the maximum is 49 days".to_owned())
}
