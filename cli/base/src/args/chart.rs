//! Flags of the commands that only the Helm chart runs.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::service::parse_pair;

#[derive(Debug, Subcommand)]
pub enum Cni {
    /// Give this machine's waiting pods their rules, until SIGTERM.
    Daemon {
        /// Directory of the pods' network namespaces.
        #[arg(long, value_name = "DIR")]
        netns_dir: PathBuf,
    },
    /// Exit once this pod has its rules.
    Wait {
        /// Flags of `weft agent` that determine the rules, separated by spaces.
        #[arg(long, value_name = "FLAGS")]
        rules: String,
    },
}

#[derive(Debug, Args)]
pub struct CreateSecrets {
    /// Name of the Secret for a new cluster CA.
    #[arg(long, value_name = "NAME")]
    pub ca_secret: Option<String>,
    /// Name of the Secret for a new admin token.
    #[arg(long, value_name = "NAME")]
    pub token_secret: Option<String>,
    /// Name of the Secret for the CA of the client ports.
    #[arg(long, value_name = "NAME", requires_all = ["server_secret", "hosts"])]
    pub server_ca_secret: Option<String>,
    /// Name of the Secret that gets a new certificate from that CA, valid for one year.
    #[arg(long, value_name = "NAME", requires = "server_ca_secret")]
    pub server_secret: Option<String>,
    /// Comma-separated DNS names and IP addresses of that certificate.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', requires = "server_ca_secret")]
    pub hosts: Vec<String>,
    /// Chart value that defaults to true. Fail if existing nodes lack its environment variable. Repeatable.
    #[arg(long, value_name = "VALUE=VARIABLE", value_parser = parse_pair, requires = "stateful_set")]
    pub assumed: Vec<(String, String)>,
    /// Name of the nodes' StatefulSet.
    #[arg(long, value_name = "NAME")]
    pub stateful_set: Option<String>,
    /// Name of this release's webhook. Fail if another release has registered one first.
    #[arg(long, value_name = "NAME")]
    pub only_webhook: Option<String>,
}

#[derive(Debug, Args)]
pub struct Controller {
    /// Comma-separated Kubernetes namespaces that may have ObjectSets. Default: all.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub only_namespaces: Vec<String>,
}
