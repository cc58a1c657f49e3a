//! Flags of the commands that only the Helm chart runs.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// Under this name, the binary runs `weft cni plugin`. A container runtime passes no arguments.
pub const CNI_PROGRAM: &str = "weft-cni";

#[derive(Debug, Subcommand)]
pub enum Cni {
    /// Add the plugin to this machine's network until SIGTERM, and give waiting pods their rules.
    Daemon {
        /// Directory of the machine's CNI programs.
        #[arg(long, value_name = "DIR")]
        bin_dir: PathBuf,
        /// Directory of the machine's CNI configuration.
        #[arg(long, value_name = "DIR")]
        conf_dir: PathBuf,
        /// Directory of the pods' network namespaces.
        #[arg(long, value_name = "DIR")]
        netns_dir: PathBuf,
    },
    /// Respond to one request of the container runtime.
    Plugin,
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
    #[arg(long, value_name = "NAME", required_unless_present = "token_secret")]
    pub ca_secret: Option<String>,
    /// Name of the Secret for a new admin token.
    #[arg(long, value_name = "NAME")]
    pub token_secret: Option<String>,
}

#[derive(Debug, Args)]
pub struct Controller {
    /// Comma-separated Kubernetes namespaces that may have ObjectSets. Default: all.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub only_namespaces: Vec<String>,
}
