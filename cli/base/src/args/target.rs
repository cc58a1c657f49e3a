//! The global flags that select the cluster and the credentials. A context stores them.

use std::io;

use clap::Args;
use serde::{Deserialize, Serialize};

use super::{TlsFlags, TokenFlags, parse_server};

/// The cluster to connect to, and the credentials. The context supplies the settings that are not given.
#[derive(Clone, Debug, Default, Args, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetFlags {
    /// Nodes to connect to, as comma-separated host:port or https://host:port. The first reachable node is used.
    /// Default: the context's servers, or 127.0.0.1:7400.
    #[arg(
        long,
        global = true,
        value_name = "ADDR",
        env = "WEFT_SERVER",
        value_delimiter = ',',
        value_parser = parse_server
    )]
    pub server: Vec<String>,
    #[command(flatten)]
    #[serde(flatten)]
    pub tls: TlsFlags,
    #[command(flatten)]
    #[serde(flatten)]
    pub token: TokenFlags,
    /// Namespace of the topics, groups and services. Default: the context's namespace, or `default`.
    #[arg(long, global = true, value_name = "NAME")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
}

impl TargetFlags {
    /// Fills the unset flags from `context`.
    pub fn or(self, context: TargetFlags) -> TargetFlags {
        TargetFlags {
            server: if self.server.is_empty() { context.server } else { self.server },
            tls: self.tls.or(context.tls),
            token: self.token.or(context.token),
            namespace: self.namespace.or(context.namespace),
        }
    }

    /// Unsets each flag that has an environment variable, unless `keep` is true for its ID.
    pub fn retain(&mut self, keep: impl Fn(&'static str) -> bool) {
        self.server.retain(|_| keep("server"));
        self.token.token.take_if(|_| !keep("node_token"));
        self.token.file.take_if(|_| !keep("node_token_file"));
        self.tls.node_ca.take_if(|_| !keep("node_ca"));
        self.tls.node_cert.take_if(|_| !keep("node_cert"));
        self.tls.node_key.take_if(|_| !keep("node_key"));
    }

    /// Makes all file paths absolute, so that they work from any directory.
    ///
    /// # Errors
    /// Fails if the current directory no longer exists, or if a path is empty.
    pub fn absolute(self) -> io::Result<TargetFlags> {
        Ok(TargetFlags { tls: self.tls.absolute()?, token: self.token.absolute()?, ..self })
    }
}
