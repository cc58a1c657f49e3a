//! `weft context`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum Context {
    /// Save connection settings as a named context.
    ///
    /// Saves --server, --tls-ca, --tls-cert, --tls-key, --token, --token-file and --namespace, or their environment
    /// variables. Use `weft login` to add a token without putting it on the command line.
    #[command(after_help = "Examples:
  weft context add prod --server https://n1.example.com:7400 --tls-ca ca.pem
  weft context add ci --server n1:7400,n2:7400 --token-file /etc/ci/weft.token --namespace shop")]
    Add {
        /// Context name.
        name: String,
        /// Overwrite an existing context, including its token.
        #[arg(long)]
        replace: bool,
    },
    /// List contexts. The current one is marked with *.
    List,
    /// Set the current context.
    ///
    /// Commands use the current context unless --context or --server is set.
    Use {
        /// Context name.
        name: String,
    },
    /// Delete a context and its saved token.
    ///
    /// The token remains valid until you revoke it with `weft token revoke`.
    Delete {
        /// Context name.
        name: String,
    },
}
