//! `weft service`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, Args, Subcommand, ValueEnum};
use weft_sdk::ThriftInstance;
use weft_sdk::health_check::Kind;

use super::parse_time;
use weft_node::wire::checks::{check_kind, thrift};

#[derive(Debug, Subcommand)]
pub(crate) enum Service {
    /// Register an instance, or change its settings; the node that is asked becomes its home.
    Register(Box<RegisterService>),
    /// Take an instance out: no new call is sent to it.
    Deregister {
        /// The service.
        name: String,
        /// The instance's address.
        #[arg(long, value_name = "HOST:PORT")]
        address: String,
    },
    /// List all services.
    List,
    /// Show a service and its instances.
    Describe {
        /// The service, or one of its gRPC service names.
        name: String,
    },
    /// Set how calls are balanced, which methods may run more than once for one call, where calls have their key, and which requests
    /// an HTTP service takes.
    #[command(
        after_help = "Example:\n  weft service configure shop.Cart --balance round-robin --idempotent shop.Cart/Get --idempotent shop.Cart/List\n  weft service configure thrift:Cart --balance keyed --key thrift:Cart/get=1\n  weft service configure http:shop --balance keyed --key http:shop=header:x-user\n  weft service configure http:shop --host shop.example --host www.shop.example\n  weft service configure shop.Cart --descriptors shop.proto"
    )]
    Configure {
        /// The service.
        name: String,
        /// How an instance is chosen; as it is if not given.
        #[arg(long, value_enum)]
        balance: Option<BalanceBy>,
        /// A method that may be retried after it has reached an instance, as SERVICE/METHOD or SERVICE/*. What is given
        /// replaces the list.
        #[arg(long, value_name = "METHOD", conflicts_with_all = ["add_idempotent", "remove_idempotent"])]
        idempotent: Vec<String>,
        /// A method to add to the list.
        #[arg(long, value_name = "METHOD")]
        add_idempotent: Vec<String>,
        /// A method to take out of the list.
        #[arg(long, value_name = "METHOD")]
        remove_idempotent: Vec<String>,
        /// Where calls of a Thrift method have the key for `--balance keyed`, as thrift:SERVICE/METHOD=ID: the id of the argument
        /// in the IDL, then of fields in it (2.1); or requests to an HTTP service, as http:SERVICE=header:NAME or http:SERVICE=path:2 for
        /// the second segment of the path. What is given replaces the list; '' empties it.
        #[arg(long = "key", value_name = "METHOD=PLACE")]
        call_keys: Vec<String>,
        /// Of an HTTP service: a host whose requests it takes; any if only --path is given. What is given replaces all that it took.
        #[arg(long = "host", value_name = "NAME")]
        hosts: Vec<String>,
        /// Of an HTTP service: what the path of its requests begins with, at each --host.
        #[arg(long = "path", value_name = "/PATH")]
        paths: Vec<String>,
        /// What a gRPC service is, so that its instances need no reflection to be called with JSON: a .proto file, or what `protoc
        /// --include_imports --descriptor_set_out` writes; - reads that from stdin. '' has the instances asked again.
        #[arg(long, value_name = "FILE")]
        descriptors: Option<String>,
        /// How long a call may take whose client names no deadline, like 5s; 0s: the service sets no limit.
        #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
        timeout: Option<Duration>,
        /// No method may.
        #[arg(long, conflicts_with_all = ["idempotent", "add_idempotent", "remove_idempotent"])]
        none_idempotent: bool,
        /// Take methods that the service does not know of, or cannot be asked about.
        #[arg(long)]
        force: bool,
    },
    /// Delete a service with its settings. One that has instances is kept, unless they are to go too.
    Delete {
        /// The service.
        name: String,
        /// Take its instances out too: no new call is sent to them.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft service register shop.Cart --address 10.0.0.7:8080
  weft service register shop --grpc-service shop.Cart --grpc-service shop.Orders --address 10.0.0.7:8080 --check grpc
  weft service register shop.Cart --address 10.0.0.7:8443 --tls --tls-ca ca.pem --check http:/healthz --weight 50
  weft service register thrift:Cart --address 10.0.0.7:9090 --thrift compact,framed --check thrift:ping
  weft service register http:shop --address 10.0.0.7:8080 --host shop.example --check http:/healthz

--tls-ca is of the instance here; whom to believe of nodes is said by --node-tls-ca, or by WEFT_TLS_CA as everywhere.
Without --ttl the instance stays registered until it is deregistered, and its check says whether it is called. A program
that registers itself, and renews, uses the SDK or weft.v1.Services.")]
#[command(arg = node_ca())]
pub(crate) struct RegisterService {
    /// The full gRPC service name, or an alias with --grpc-service; thrift:NAME for a Thrift service, http:NAME for
    /// an HTTP service.
    pub(crate) name: String,
    /// Where it listens, as the nodes reach it.
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) address: String,
    /// A full gRPC service name that it serves.
    #[arg(long = "grpc-service", value_name = "NAME")]
    pub(crate) grpc_services: Vec<String>,
    /// Its share of the calls, relative to the others'; exact with `--balance weighted`, under load with
    /// least-request; round-robin and random do not mind it.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) weight: u32,
    /// Where it runs; the zone of its home node if not given.
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// An entry of its metadata.
    #[arg(long = "metadata", value_name = "NAME=VALUE", value_parser = parse_pair)]
    pub(crate) metadata: Vec<(String, String)>,
    /// What an instance of a Thrift service speaks: binary, compact or json, and framed, unframed, header or http:/PATH, with a
    /// comma between; multiplexed beside them. Its home node finds out what is left out.
    #[arg(long, value_name = "WORDS", value_parser = thrift)]
    pub(crate) thrift: Option<ThriftInstance>,
    /// Of an HTTP service: the host whose requests it takes; any if not given.
    #[arg(long, value_name = "NAME")]
    pub(crate) host: Option<String>,
    /// Of an HTTP service: what the path of its requests begins with. Without --host and --path the service takes what it took
    /// before; a new one takes /NAME of any host.
    #[arg(long, value_name = "/PATH")]
    pub(crate) path: Option<String>,
    /// How its home node checks it: tcp, grpc, grpc:NAME, http:/PATH or thrift:METHOD. Like all settings, it is set anew when an
    /// instance is registered again.
    #[arg(long, default_value = "tcp", value_parser = check_kind)]
    pub(crate) check: Kind,
    /// Between two checks; 2 s if not given.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(crate) check_interval: Option<Duration>,
    /// Take it out when it is not renewed for so long; 0s: never.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_time)]
    pub(crate) ttl: Duration,
    /// It speaks TLS.
    #[arg(long)]
    pub(crate) tls: bool,
    /// Who has signed its certificate; the nodes' `calls.tls_ca` if not given.
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// The name in its certificate; the host of its address if not given.
    #[arg(long, value_name = "NAME", requires = "tls")]
    pub(crate) tls_name: Option<String>,
}

/// `--tls-ca` of all other commands, by a name that the instance has left free.
fn node_ca() -> Arg {
    let arg = Arg::new("node_ca").long("node-tls-ca").value_name("FILE").env("WEFT_TLS_CA");
    let help = "Nodes speak TLS: a PEM file of the authorities that may have signed their certificates";
    arg.value_parser(clap::value_parser!(PathBuf)).help(help)
}

/// How an instance is chosen for a call.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum BalanceBy {
    /// Of two at random, the one with the smaller latency times calls in flight.
    LeastRequest,
    /// One after the other.
    RoundRobin,
    /// At random.
    Random,
    /// At random, in proportion to the weights.
    Weighted,
    /// Calls with the same key (metadata `weft-key`, or --key) go to the same instance.
    Keyed,
}

fn parse_pair(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
    pair.map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or_else(|| "write NAME=VALUE".to_owned())
}

/// A service's timeout, which is kept as milliseconds in 32 bits.
fn parse_timeout(text: &str) -> Result<Duration, String> {
    let time = parse_time(text)?;
    let is_kept = time.is_zero() || (1..=u128::from(u32::MAX)).contains(&time.as_millis());
    if is_kept { Ok(time) } else { Err("write 1ms to 49d, or 0s for no limit".to_owned()) }
}
