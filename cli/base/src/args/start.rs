//! The arguments of `weft start`, `weft dev` and `weft config`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

/// The default of `weft dev --port`.
pub const DEV_PORT_DEFAULT: u16 = 7400;

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  weft dev\n  weft dev --nodes 1 --dir ./data --port 9000\n  weft dev --tls --access\n  weft dev --cors-origin http://localhost:5173"
)]
pub struct Dev {
    /// Number of nodes, 1 to 9.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// Directory for data and certificates, kept after exit. Default: a temporary directory that is deleted on exit.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Client port of the first node. Each node also uses the next three ports (peer, Thrift and admin), and each
    /// further node starts 10 ports higher.
    #[arg(long, value_name = "BASE", default_value_t = DEV_PORT_DEFAULT, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    pub port: u16,
    /// Kafka port of the first node; further nodes use the next ports. Default: 9092 if it is free and --port is 7400,
    /// otherwise each node's client port plus 4.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=65_500))]
    pub kafka_port: Option<u16>,
    /// Enable TLS on the client, Thrift, Kafka and admin ports. A CA and a certificate are generated in the data directory.
    #[arg(long = "tls")]
    pub tls: bool,
    /// Enable authentication and authorization, and print an administrator token.
    #[arg(long)]
    pub access: bool,
    /// Allow browser requests from this origin (CORS), such as http://localhost:5173, or * for any origin. Repeatable.
    /// Default: none.
    #[arg(long = "cors-origin", value_name = "ORIGIN")]
    pub cors_origins: Vec<String>,
    /// Log filter, such as `info` or `weft_node=debug`.
    #[arg(long, default_value = "error")]
    pub log: String,
}

#[derive(Clone, Debug, Args)]
#[command(
    after_help = "Flags override WEFT_* environment variables, which override the configuration file. All keys are \
     described in docs/reference/configuration.md.

Example:
  weft start --config /etc/weft/weft.toml --name n1 --seed 10.0.0.2:7401 --bootstrap-expect 3"
)]
pub struct Start {
    #[command(flatten)]
    pub source: ConfigSource,
    /// Node name. Must match the node certificate. Default: the name in the certificate.
    #[arg(long)]
    pub name: Option<String>,
    /// Data directory. Default: /var/lib/weft.
    #[arg(long)]
    pub dir: Option<String>,
    /// Availability zone of the node. Replicas are spread across zones. Default: `default`.
    #[arg(long)]
    pub zone: Option<String>,
    /// Listen address for gRPC and HTTP clients. Default: 0.0.0.0:7400.
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<String>,
    /// Listen address for other nodes (UDP and TCP). Default: 0.0.0.0:7401.
    #[arg(long, value_name = "ADDR")]
    pub peer_listen: Option<String>,
    /// Listen address of the admin port (health probes, metrics and console). Default: 127.0.0.1:7403.
    #[arg(long, value_name = "ADDR")]
    pub admin_listen: Option<String>,
    /// Peer addresses (host:port) of the nodes to join, separated by commas or spaces. Default: none.
    #[arg(long = "seed", value_name = "ADDR", num_args = 1.., value_delimiter = ',')]
    pub seeds: Vec<String>,
    /// Bootstrap a new cluster once this many empty nodes are connected. Default: 0, which only joins an existing
    /// cluster.
    #[arg(long, value_name = "N")]
    pub bootstrap_expect: Option<u32>,
    /// Cluster CA certificate (PEM). Default: /etc/weft/ca.pem.
    #[arg(long, value_name = "FILE")]
    pub ca_cert: Option<String>,
    /// Node certificate (PEM). Default: /etc/weft/node.pem.
    #[arg(long, value_name = "FILE")]
    pub cert: Option<String>,
    /// Private key (PEM) of the node certificate. Default: /etc/weft/node.key.
    #[arg(long, value_name = "FILE")]
    pub key: Option<String>,
    /// Allow clients on other machines even if TLS or access control is disabled. Without this flag, such a node does
    /// not start. Use it only on a trusted network.
    #[arg(long)]
    pub insecure: bool,
}

/// The configuration file and its overrides.
#[derive(Clone, Debug, Args)]
pub struct ConfigSource {
    /// Node configuration file (TOML). Default: no file, so only environment variables, flags and defaults apply.
    #[arg(long, value_name = "FILE", env = "WEFT_CONFIG")]
    pub config: Option<PathBuf>,
    /// Set a configuration key, such as link.mtu=1400. Repeatable.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum Config {
    /// Validate the configuration and report all errors.
    ///
    /// Reads the file, environment variables, flags and certificates as `weft start` does.
    Check(Box<Start>),
    /// Print the effective configuration, including defaults.
    Show(ConfigSource),
}

/// The loopback address with this port.
pub fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((std::net::Ipv4Addr::LOCALHOST, port))
}
