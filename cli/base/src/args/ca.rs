//! `weft ca`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum Ca {
    /// Create a CA as ca.pem and ca.key.
    ///
    /// Any certificate from the cluster CA can join the cluster as a node. Create a separate CA with --for-clients for
    /// client-facing ports and client certificates.
    #[command(after_help = "Examples:
  weft ca init --dir ca                         # for node certificates
  weft ca init --dir clients-ca --for-clients   # for client-facing ports (api.tls)")]
    Init {
        /// Directory to write the CA to.
        #[arg(long, default_value = ".")]
        dir: PathBuf,
        /// Cluster name to put in the CA certificate. Informational only.
        #[arg(long, default_value = "weft")]
        cluster: String,
        /// Create a CA for client-facing ports and client certificates. It uses P-256 keys, which browsers and all gRPC
        /// libraries support, instead of Ed25519.
        #[arg(long)]
        for_clients: bool,
    },
    /// Issue a certificate as NAME.pem and NAME.key.
    #[command(after_help = "Examples:
  weft ca issue n1 --dir ca --ip 10.0.0.1
  weft ca issue ports --dir clients-ca --dns weft.example.com --dns n1.example.com")]
    Issue {
        /// Name of the node, server or client that the certificate identifies.
        name: String,
        /// Directory that contains ca.pem and ca.key.
        #[arg(long, default_value = ".")]
        dir: PathBuf,
        /// Output directory for the certificate and key. Default: the value of --dir.
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Overwrite an existing certificate and key.
        #[arg(long)]
        replace: bool,
        /// IP address to include as a subject alternative name. Repeatable.
        #[arg(long = "ip", value_name = "IP")]
        ips: Vec<IpAddr>,
        /// DNS name to include as a subject alternative name. Repeatable.
        #[arg(long = "dns", value_name = "NAME")]
        dns: Vec<String>,
        /// Validity in days from now, 1 to 36,500.
        #[arg(long, default_value_t = 3_650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
    },
    /// Create the CA and node certificates if they do not exist.
    ///
    /// Existing files are kept, so the command is safe to run at every start.
    #[command(after_help = "Example:\n  weft ca ensure n1 n2 n3 --dir ca --out certificates")]
    Ensure {
        /// Node names. Each is also used as the certificate's DNS name.
        #[arg(required = true)]
        names: Vec<String>,
        /// Directory that contains ca.pem and ca.key.
        #[arg(long, default_value = ".")]
        dir: PathBuf,
        /// Output directory for the files that nodes need: ca.pem, NAME.pem and NAME.key. Default: the value of --dir.
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
    /// Rotate the cluster CA without downtime.
    #[command(
        subcommand,
        after_help = "Each step prints which files to copy to the nodes and how to verify that they are in use. \
         Finish a step on all nodes before you start the next. Steps are safe to repeat.

Example:
  weft ca rotate begin --dir ca --out certificates
  weft ca rotate renew --dir ca --out certificates
  weft ca rotate finish --dir ca --out certificates"
    )]
    Rotate(Rotate),
}

#[derive(Debug, Subcommand)]
pub enum Rotate {
    /// Step 1: create a new CA and trust it alongside the old one.
    Begin {
        #[command(flatten)]
        folders: CaDirectories,
    },
    /// Step 2: once all nodes trust both CAs, reissue their certificates from the new CA.
    Renew {
        /// Names of the certificates to reissue. Default: all certificates in the output directory.
        names: Vec<String>,
        #[command(flatten)]
        folders: CaDirectories,
        /// Validity in days from now, 1 to 36,500.
        #[arg(long, default_value_t = 3_650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
    },
    /// Step 3: once all nodes use new certificates, stop trusting the old CA.
    Finish {
        #[command(flatten)]
        folders: CaDirectories,
    },
}

#[derive(Clone, Debug, Args)]
pub struct CaDirectories {
    /// Directory that contains ca.pem and ca.key.
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,
    /// Output directory for the files that nodes need: ca.pem, NAME.pem and NAME.key. Default: the value of --dir.
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
}
