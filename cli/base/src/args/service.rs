//! `weft service`.

mod policy;
mod traffic;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, Args, Subcommand, ValueEnum};
use weft_api::checks::{check_kind, thrift};
use weft_sdk::health_check::Kind;
use weft_sdk::{Balance, ThriftInstance};

pub use policy::{PolicyFlags, PolicySection, Switch};
pub use traffic::{FaultService, MirrorService, PolicyScope, RouteService, SplitService};

use super::parse_time;

#[derive(Debug, Subcommand)]
pub enum Service {
    /// Register a service instance, or update its settings.
    ///
    /// The node that handles this command becomes the instance's home node, which health-checks it and proxies calls to
    /// it. Registering an instance again resets the settings that you omit to their defaults.
    ///
    /// To register from the application itself and renew a TTL, use the SDK or the weft.v1.Services API.
    Register(Box<RegisterService>),
    /// Deregister an instance, so that it receives no new calls.
    Deregister {
        /// Service name.
        name: String,
        /// Address of the instance.
        #[arg(long, value_name = "HOST:PORT")]
        address: String,
    },
    /// List services.
    List,
    /// Show a service's settings and the health of its instances.
    Describe {
        /// Service name, or one of the service's gRPC service names.
        name: String,
    },
    /// List the connections of the last hour that bypassed the mesh, as agents have reported them.
    Bypasses {
        /// List those of all namespaces.
        #[arg(long)]
        all_namespaces: bool,
    },
    /// Configure load balancing, retries, timeouts, limits and HTTP routes.
    ///
    /// Settings that you omit are not changed.
    Configure(Box<ConfigureService>),
    /// Split calls by percentage between subsets of instances, for example for a canary release.
    ///
    /// A subset is the instances that have certain metadata. Calls with the same key go to the same subset.
    Split(SplitService),
    /// Send calls that have a header to a subset of instances. Header routes take precedence over a split.
    Route(RouteService),
    /// Send copies of idempotent calls to a subset of instances, and discard their responses.
    Mirror(MirrorService),
    /// Delay or abort calls for a limited time, to test their clients.
    Fault(FaultService),
    /// Delete a service and its settings.
    Delete {
        /// Service name.
        name: String,
        /// Also deregister the service's instances. Without this flag, a service that has instances is not deleted.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft service register shop.Cart --address 10.0.0.7:8080 --check grpc --weight 50
  weft service register shop.Cart --address 10.0.0.7:8443 --tls --tls-ca ca.pem
  weft service register shop --address 10.0.0.7:8080 --grpc-service shop.Cart
  weft service register thrift:Cart --address 10.0.0.7:9090 --thrift compact,framed
  weft service register http:shop --address 10.0.0.7:80 --host shop.example --check http:/healthz")]
#[command(arg = node_ca())]
pub struct RegisterService {
    /// Service name: a fully qualified gRPC service name, an alias (with --grpc-service), thrift:NAME or http:NAME.
    pub name: String,
    /// Address at which the nodes can reach the instance.
    #[arg(long, value_name = "HOST:PORT")]
    pub address: String,
    /// Fully qualified name of a gRPC service that the instance serves. Repeatable. Default: the service name.
    #[arg(long = "grpc-service", value_name = "NAME")]
    pub grpc_services: Vec<String>,
    /// Relative share of calls, 1 to 10,000. The weighted policy follows it exactly, least-request follows it under
    /// load, and round-robin and random ignore it.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub weight: u32,
    /// Availability zone of the instance. Default: the zone of its home node.
    #[arg(long)]
    pub zone: Option<String>,
    /// Metadata entry, such as version=v2, which selects the instance for subsets. Repeatable. For a Thrift service,
    /// thrift-connections=pooled balances each call, and =session (the default for a new service) each client connection.
    /// thrift-threads=N declares that a pooled server serves N connections at a time.
    #[arg(long = "metadata", value_name = "NAME=VALUE", value_parser = parse_pair)]
    pub metadata: Vec<(String, String)>,
    /// Thrift services: comma-separated protocol (binary, compact or json), transport (framed, unframed, header,
    /// http:/PATH, both of the last two, or zlib-in-frames) and optionally `zlib` and `multiplexed`. Default: detected on the
    /// first call.
    #[arg(long, value_name = "PROTOCOL,TRANSPORT", value_parser = thrift)]
    pub thrift: Option<ThriftInstance>,
    /// HTTP services: host name to route to the service. Default: any host.
    #[arg(long, value_name = "NAME")]
    pub host: Option<String>,
    /// HTTP services: path prefix to route to the service. Without --host and --path, an existing service keeps its
    /// routes and a new one gets /NAME on any host.
    #[arg(long, value_name = "/PATH")]
    pub path: Option<String>,
    /// Health check: tcp, grpc, grpc:NAME, http:/PATH or thrift:METHOD.
    #[arg(long, default_value = "tcp", value_parser = check_kind)]
    pub check: Kind,
    /// Interval between health checks. Default: 2s.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub check_interval: Option<Duration>,
    /// Deregister the instance if its registration is not renewed within this time. 0s keeps it registered until `weft
    /// service deregister`.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_time)]
    pub ttl: Duration,
    /// Connect to the instance with TLS.
    #[arg(long)]
    pub tls: bool,
    /// CA certificate (PEM) that signed the instance's certificate. Requires --tls. To set the CA for Weft nodes, use
    /// --node-tls-ca. Default: the nodes' `calls.tls_ca`.
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Server name to verify in the instance's certificate. Default: the host of --address.
    #[arg(long, value_name = "NAME", requires = "tls")]
    pub tls_name: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft service configure shop.Cart --balance round-robin --idempotent shop.Cart/Get
  weft service configure shop.Cart --method Get --timeout 2s --hedge-after 50ms
  weft service configure shop.Cart --rate-limit 1000 --max-concurrent 200
  weft service configure shop.Cart --balance owned --serial
  weft service configure shop.Cart --descriptors shop.proto
  weft service configure thrift:Cart --balance keyed --key thrift:Cart/get=1
  weft service configure thrift:Cart --oneway note
  weft service configure http:shop --balance keyed --key http:shop=header:x-user
  weft service configure http:shop --host shop.example --host www.shop.example")]
pub struct ConfigureService {
    /// Service name.
    pub name: String,
    /// Load-balancing policy. Default for a new service: least-request.
    #[arg(long, value_enum)]
    pub balance: Option<BalanceBy>,
    /// Method that is safe to retry after it has reached an instance, as SERVICE/METHOD or SERVICE/*. Repeatable;
    /// replaces the list of idempotent methods. Prints a warning if gRPC reflection cannot confirm the method. Default
    /// for a new service: none.
    #[arg(long, value_name = "METHOD", conflicts_with_all = ["add_idempotent", "remove_idempotent"])]
    pub idempotent: Vec<String>,
    /// Add a method to the list of idempotent methods. Fails if gRPC reflection shows that the method does not
    /// exist. Repeatable.
    #[arg(long, value_name = "METHOD")]
    pub add_idempotent: Vec<String>,
    /// Remove a method from the list of idempotent methods. Repeatable.
    #[arg(long, value_name = "METHOD")]
    pub remove_idempotent: Vec<String>,
    /// Thrift services: a method that the IDL declares as oneway. Required for Go clients, which do not mark
    /// oneway calls on the wire. Repeatable; replaces the list. '' clears it.
    #[arg(long, value_name = "METHOD", value_delimiter = ',')]
    pub oneway: Vec<String>,
    /// Location of the routing key for `--balance keyed` or `owned`. Thrift: thrift:SERVICE/METHOD=ID, where ID is the
    /// argument's field ID, or a path such as 2.1 for a nested field. HTTP: http:SERVICE=header:NAME,
    /// http:SERVICE=cookie:NAME, or
    /// http:SERVICE=path:2 for the second path segment. Repeatable; replaces the list. '' clears it. Default for a new
    /// service: the `weft-key` header.
    #[arg(long = "key", value_name = "METHOD=LOCATION")]
    pub call_keys: Vec<String>,
    /// HTTP services: host name to route to the service. Repeatable. --host and --path replace all existing routes;
    /// with only --path, any host matches.
    #[arg(long = "host", value_name = "NAME")]
    pub hosts: Vec<String>,
    /// HTTP services: path prefix to route to the service, on each --host. Repeatable.
    #[arg(long = "path", value_name = "/PATH")]
    pub paths: Vec<String>,
    /// gRPC services: descriptors for JSON calls, so that instances do not need reflection. Pass a .proto file or
    /// the output of `protoc --include_imports --descriptor_set_out` (- reads that from stdin). '' switches back to
    /// reflection.
    #[arg(long, value_name = "FILE")]
    pub descriptors: Option<String>,
    /// Timeout for calls that have no client deadline, 1ms to 49d. 0s removes the service's timeout. Default for a new
    /// service: none.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    pub timeout: Option<u32>,
    /// Clear the list of idempotent methods.
    #[arg(long, conflicts_with_all = ["idempotent", "add_idempotent", "remove_idempotent"])]
    pub none_idempotent: bool,
    /// Do not verify method names with gRPC reflection.
    #[arg(long)]
    pub force: bool,
    /// Create the service if it does not exist, to configure it before its first instance. `--balance owned` implies
    /// this.
    #[arg(long)]
    pub create: bool,
    #[command(flatten)]
    pub policy: PolicyFlags,
}

/// The global `--tls-ca` under another name, because here `--tls-ca` is the instance's CA.
fn node_ca() -> Arg {
    let arg = Arg::new("node_ca").long("node-tls-ca").value_name("FILE").env("WEFT_TLS_CA");
    let help = "Connect to the nodes with TLS and trust the CA certificates in this PEM file";
    arg.value_parser(clap::value_parser!(PathBuf)).help(help).help_heading(crate::help::GLOBAL_HEADING)
}

/// A load-balancing policy.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum BalanceBy {
    /// Pick two instances at random and use the one with the lower latency times calls in flight.
    LeastRequest,
    /// Use each instance in turn.
    RoundRobin,
    /// Pick an instance at random.
    Random,
    /// Pick an instance at random, in proportion to its weight.
    Weighted,
    /// Send calls with the same key (`weft-key` metadata, or --key) to the same instance.
    Keyed,
    /// Give each key exactly one owning instance at a time. Every call needs a key.
    Owned,
}

impl From<BalanceBy> for Balance {
    fn from(by: BalanceBy) -> Balance {
        match by {
            BalanceBy::LeastRequest => Balance::LeastRequest,
            BalanceBy::RoundRobin => Balance::RoundRobin,
            BalanceBy::Random => Balance::Random,
            BalanceBy::Weighted => Balance::Weighted,
            BalanceBy::Keyed => Balance::Keyed,
            BalanceBy::Owned => Balance::Owned,
        }
    }
}

pub(super) fn parse_pair(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
    pair.map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or_else(|| "expected NAME=VALUE".to_owned())
}

/// Parses a service timeout, which is stored as 32-bit milliseconds.
fn parse_timeout(text: &str) -> Result<u32, String> {
    parse_time(text)?;
    policy::parse_millis(text).map_err(|_| "expected 1ms to 49d, or 0s for no limit".to_owned())
}
