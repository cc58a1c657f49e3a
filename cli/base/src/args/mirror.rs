//! `weft mirror`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::backup::RecoveryPurpose;
use super::{KafkaSourceArgs, TargetFlags, TlsFlags, TokenFlags, parse_server};

#[derive(Debug, Subcommand)]
pub enum Mirror {
    /// Copy a source continuously into the standby, which --server selects.
    ///
    /// The copied topics keep their offsets, and are read-only until a switch or a promotion. All progress is in the
    /// standby, so the command resumes after a restart on any machine. The source of a planned switch can become the
    /// standby of the cluster that it has switched to, and keeps its events.
    #[command(after_help = "Examples:
  weft mirror run --server standby:7400 --from primary:7400
  weft mirror run --context standby --from-context primary
  weft mirror run --from-kafka kafka:9092 --topic orders")]
    Run {
        #[command(flatten)]
        source: MirrorSourceArgs,
        /// Minimum time between two consistent cuts.
        #[arg(long, value_name = "TIME", default_value = "2s", value_parser = humantime::parse_duration)]
        interval: Duration,
    },
    /// Show the state and lag of the mirrors into a cluster, their topics that are not current, and their gaps.
    Status {
        /// Exit with status 1 if there is no mirror, or if one is stopped, failing, still making its first copy,
        /// delayed by a topic for 30 seconds, or yet to fence its source.
        #[arg(long)]
        check: bool,
    },
    /// Switch to the standby without loss: stop writes at the source, copy the rest, and promote.
    ///
    /// A Weft source stays read-only, and redirects its clients to the standby. Stop the clients of a Kafka source yourself.
    /// If the switch fails or is interrupted with Ctrl-C, it is cancelled. --topic and --exclude-topic need not be repeated.
    #[command(after_help = "Examples:
  weft mirror switch --server standby:7400 --from primary:7400")]
    Switch {
        #[command(flatten)]
        source: MirrorSourceArgs,
        /// Time to wait for keyed and queued calls, open Kafka transactions and the acks of consumer groups, and then
        /// about half as long for the commits of Kafka consumers. A call or transaction that lasts longer cancels the switch. With --from-kafka, the time for which Kafka must be idle.
        #[arg(long, value_name = "TIME", default_value = "10s", value_parser = humantime::parse_duration)]
        drain: Duration,
    },
    /// Cancel an unfinished switch, and make the source writable again.
    Cancel {
        #[command(flatten)]
        source: MirrorSourceArgs,
        /// Do not contact the standby. If it has been promoted, both clusters then accept writes. Also ends the redirect of clients.
        #[arg(long)]
        source_only: bool,
    },
    /// Make the standby writable after the loss of its source.
    ///
    /// The standby returns to the last complete cut, and later events are lost. Requires --takeover, which is also
    /// possible after the promotion, or --rehearsal.
    Promote {
        /// Name of the mirror.
        #[arg(long, value_name = "NAME", default_value = "default")]
        name: String,
        /// Keep the events that were copied after the cut. Outputs can then be repeated, and transactions incomplete.
        #[arg(long)]
        keep_later_events: bool,
        /// Use the newest cut even if it lacks some topics, and list those. They keep the events that were copied,
        /// and the groups of the last cut that had them.
        #[arg(long, conflicts_with = "keep_later_events")]
        partial: bool,
        #[command(flatten)]
        purpose: RecoveryPurpose,
        /// Finish even if some definitions cannot be restored, another cluster has taken over, or this one was rehearsed.
        #[arg(long)]
        force: bool,
    },
    /// Print the ACLs of a Kafka source as roles for `weft apply`, and name those that roles cannot express.
    ///
    /// With --topic, prints only the roles of the users of those topics. Changes nothing.
    #[command(after_help = "Examples:
  weft mirror acls --from-kafka kafka:9092 --topic 'billing-*'")]
    Acls {
        #[command(flatten)]
        source: MirrorSourceArgs,
    },
    /// Delete a mirror from the standby. Promoted topics are kept.
    Delete {
        /// Name of the mirror.
        #[arg(long, value_name = "NAME", default_value = "default")]
        name: String,
        /// Also delete the mirror's read-only topics, with their events.
        #[arg(long)]
        with_topics: bool,
    },
}

/// A mirror and its source. The global connection flags select the standby.
#[derive(Debug, Args)]
pub struct MirrorSourceArgs {
    /// Name of the mirror.
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub name: String,
    /// Nodes of the source, as comma-separated host:port or https://host:port.
    #[arg(long, value_name = "ADDR", value_delimiter = ',', value_parser = parse_server)]
    pub from: Vec<String>,
    /// Named context with the source's servers and credentials.
    #[arg(long, value_name = "NAME")]
    pub from_context: Option<String>,
    /// Token of an administrator of the source. Prefer --from-token-file or the environment variable.
    #[arg(long, value_name = "TOKEN", env = "WEFT_FROM_TOKEN", hide_env_values = true)]
    pub from_token: Option<String>,
    /// File that contains the token for the source.
    #[arg(long, value_name = "FILE")]
    pub from_token_file: Option<PathBuf>,
    /// Connect to the source with TLS, and trust the CA certificates in this PEM file.
    #[arg(long, value_name = "FILE")]
    pub from_tls_ca: Option<PathBuf>,
    /// Client certificate (PEM) for the source.
    #[arg(long, value_name = "FILE", requires = "from_tls_key")]
    pub from_tls_cert: Option<PathBuf>,
    /// Private key (PEM) of the client certificate for the source.
    #[arg(long, value_name = "FILE", requires = "from_tls_cert")]
    pub from_tls_key: Option<PathBuf>,
    /// Do not copy this topic. Write NAMESPACE/TOPIC for another namespace of a Weft source. Repeatable.
    #[arg(long = "exclude-topic", value_name = "TOPIC")]
    pub excluded_topics: Vec<String>,
    /// Create the mirror of a Weft source although the standby has its own topics. The standby gets the source's roles,
    /// passwords and tokens.
    #[arg(long)]
    pub allow_own_topics: bool,
    #[command(flatten)]
    pub kafka: KafkaSourceArgs,
}

impl MirrorSourceArgs {
    /// Returns the source's connection settings. They never include the standby's credentials.
    pub fn flags(&self) -> TargetFlags {
        TargetFlags {
            server: self.from.clone(),
            tls: TlsFlags {
                node_ca: self.from_tls_ca.clone(),
                node_cert: self.from_tls_cert.clone(),
                node_key: self.from_tls_key.clone(),
            },
            token: TokenFlags { token: self.from_token.clone(), file: self.from_token_file.clone() },
            namespace: None,
        }
    }
}
