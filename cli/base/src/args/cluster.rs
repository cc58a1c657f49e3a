//! `weft cluster` and `weft recover`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::parse_time;

#[derive(Debug, Subcommand)]
pub enum Cluster {
    /// List the nodes and their state, as seen by the node that responds.
    Members,
    /// Show cluster health, problems and remaining fault tolerance.
    #[command(after_help = "Example:\n  weft cluster status --check --wait 60s")]
    Status {
        /// Exit with status 1 if the cluster is not healthy.
        #[arg(long)]
        check: bool,
        /// Wait up to this long for the cluster to become healthy, such as 60s. Implies --check. Default: do not wait.
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        wait: Option<Duration>,
    },
    /// Move all replicas and responsibilities off a node.
    ///
    /// Moves the node's replicas, shard leaderships, registry vote and service instances to other nodes. The node keeps
    /// serving clients but is assigned nothing new.
    ///
    /// Draining continues if this command is interrupted; run it again to resume waiting. `weft cluster remove` drains
    /// automatically.
    #[command(after_help = "Examples:
  weft cluster drain n4
  weft cluster drain n4 --undo")]
    Drain {
        /// Node name.
        node: String,
        /// Cancel the drain, so that the node is assigned replicas again.
        #[arg(long)]
        undo: bool,
        /// Start the drain and return without waiting for it to finish.
        #[arg(long, conflicts_with = "undo")]
        detach: bool,
        /// Maximum time to wait, such as 10m. On timeout the command exits with status 1 and the drain continues.
        /// Default: no limit.
        #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with_all = ["undo", "detach"])]
        timeout: Option<Duration>,
    },
    /// Permanently remove a node from the cluster.
    ///
    /// A running node is drained first and then exits. If the node is down, its replicas are rebuilt on other nodes
    /// immediately. The command fails if a shard would lose its last replica or its quorum.
    Remove {
        /// Node name.
        node: String,
        /// Maximum time to wait for the drain, such as 10m. On timeout the node is not removed. Default: no limit.
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        timeout: Option<Duration>,
    },
    /// Replace a node with a new one, moving each replica only once.
    ///
    /// You can start the new node before or after this command. If you run the command first, nothing moves until the
    /// new node joins, and replicas then move only from OLD to NEW.
    #[command(after_help = "Example:
  weft cluster replace n2 n5")]
    Replace {
        /// Name of the node to remove.
        old: String,
        /// Name of the replacement node.
        new: String,
        /// Maximum time to wait, such as 10m. On timeout the drain continues and the old node is not removed. Default:
        /// no limit.
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        timeout: Option<Duration>,
    },
    /// Spread shard leaders evenly across the nodes.
    ///
    /// This also undoes `weft cluster transfer`. Replicas are rebalanced automatically when nodes join or leave.
    Rebalance {
        /// Print leader and replica moves until none are in progress.
        #[arg(long)]
        watch: bool,
    },
    /// Show or finalize a rolling upgrade.
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// List shards with their owners (leaders) and replicas.
    Shards,
    /// Transfer a shard's leadership to another replica.
    ///
    /// The node remains the preferred leader, even after a restart, until replicas are rebalanced because nodes join or
    /// are removed.
    Transfer {
        /// Shard number.
        shard: u32,
        /// Name of a node that has a replica of the shard.
        node: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum Upgrade {
    /// Show each node's version and the cluster's feature level.
    Status,
    /// Raise the feature level after all nodes are upgraded (irreversible).
    ///
    /// Nodes that run an older version can no longer join the cluster.
    Finalize,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples with one surviving node:
  weft recover --dir /var/lib/weft         # print the plan
  weft recover --dir /var/lib/weft --yes

Example with the surviving nodes n1 and n4:
  weft recover --dir /var/lib/weft --survey n1.json                      # on n1
  weft recover --dir /var/lib/weft --survey n4.json                      # on n4
  weft recover --dir /var/lib/weft --with n1.json --with n4.json --yes   # on both")]
pub struct Recover {
    /// Data directory of this node. The node must be stopped.
    #[arg(long)]
    pub dir: PathBuf,
    /// Write a survey of this node's replicas to a file, for --with. Changes nothing.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["with", "yes"])]
    pub survey: Option<PathBuf>,
    /// Survey file of a surviving node. Pass one for every surviving node, including this one. Default: recover with
    /// this node alone.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub with: Vec<PathBuf>,
    /// Apply the recovery. Without this flag, only print the plan.
    #[arg(long)]
    pub yes: bool,
}
