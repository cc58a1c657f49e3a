//! The arguments of `weft user`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum User {
    /// Create a user or change its password.
    ///
    /// The password is the first line of stdin, and is valid for SCRAM-SHA-256 and SCRAM-SHA-512. Open connections stay open.
    #[command(after_help = "Examples:
  weft user set billing --role order-reader     # prompt for the password without echoing it
  weft user set billing --in shop < billing.password")]
    Set {
        /// SASL user name, which is also the principal.
        name: String,
        /// Role to grant to the user. Repeatable. Default: none.
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Namespace of the user's Kafka connections. Default: unchanged, and kafka.namespace for a new user.
        #[arg(long = "in", value_name = "NAMESPACE")]
        kafka_namespace: Option<String>,
        /// Change an existing user without reading a password.
        #[arg(long)]
        keep_password: bool,
    },
    /// List users with their mechanisms and namespaces.
    List,
    /// Delete a user.
    ///
    /// Its connections are closed within one second. Its grants remain, and apply to tokens of the same name.
    Delete {
        /// User name.
        name: String,
    },
}
