//! Flags of the commands that only the Helm chart runs.

use clap::Args;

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
