//! `weft cluster` and `weft recover`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{AccessMode, parse_time};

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
    /// Check whether a node can stop without making any data unavailable.
    ///
    /// Exits with status 0 if the registry and every shard keep a quorum of in-sync replicas without the node. Otherwise
    /// prints the reasons and exits with status 1. Replica moves and problems elsewhere in the cluster do not matter.
    #[command(after_help = "Example:\n  weft cluster safe-to-stop n2 --wait 10m && systemctl restart weft")]
    SafeToStop {
        /// Node name.
        node: String,
        /// Wait up to this long for other replicas to return or catch up, such as 10m. Default: do not wait.
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        wait: Option<Duration>,
    },
    /// Turn access control on or off for all nodes, from their next start.
    ///
    /// A core node that starts with access.mode = "enforce" turns it on. To turn it off, remove that setting from all
    /// nodes, run this command, and restart them.
    Access {
        /// The new mode.
        mode: AccessMode,
    },
    /// Verify the stored data now, or show the progress of that.
    #[command(subcommand)]
    Scrub(Scrub),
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
    /// Move one replica of a shard to another node.
    ///
    /// The command returns when the move is queued. Balancing leaves the replica there until `weft cluster rebalance`.
    #[command(after_help = "Example:\n  weft cluster move 12 n1 n4")]
    Move {
        /// Shard number.
        shard: u32,
        /// Name of a node that has a replica of the shard.
        from: String,
        /// Name of the node that receives the replica.
        to: String,
    },
    /// Show or change the replication factor and the limits on replica moves.
    #[command(after_help = "Examples:
  weft cluster configure --replication 3
  weft cluster configure --move-rate 50MB/s")]
    Configure {
        /// Replicas per shard: 1, 3, 5 or 7.
        #[arg(long, value_name = "N")]
        replication: Option<u32>,
        /// Maximum rate at which each node receives new replicas, such as 50MB/s, or 0 for no limit. It also applies
        /// to moves in progress. Initially 0.
        #[arg(long, value_name = "RATE", value_parser = parse_move_rate)]
        move_rate: Option<u64>,
        /// Maximum concurrent moves to or from one node: 1 to 64. Eight shards below 1 MiB count as one. Initially 2.
        #[arg(long, value_name = "N")]
        moves_per_node: Option<u32>,
    },
    /// Balance replicas by size and leaders by traffic now.
    ///
    /// This also undoes `weft cluster transfer` and `weft cluster move`. The cluster rebalances by itself when nodes
    /// join or leave, and when the load stays uneven.
    Rebalance {
        /// Print leader and replica moves until none are in progress.
        #[arg(long)]
        watch: bool,
    },
    /// Check, show or finalize a rolling upgrade.
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// List shards with their owners (leaders) and replicas.
    Shards,
    /// Transfer a shard's leadership to another replica.
    ///
    /// The node remains the preferred leader, even after a restart, until it loses the replica or you run
    /// `weft cluster rebalance`.
    Transfer {
        /// Shard number.
        shard: u32,
        /// Name of a node that has a replica of the shard.
        node: String,
    },
}

fn parse_move_rate(text: &str) -> Result<u64, &'static str> {
    let size = text.trim_end_matches("/s").parse::<bytesize::ByteSize>();
    size.map(|size| size.as_u64()).map_err(|_| "use a rate such as 50MB/s, or 0 for no limit")
}

fn parse_scrub_rate(text: &str) -> Result<u64, &'static str> {
    parse_move_rate(text).ok().filter(|rate| *rate > 0).ok_or("use a rate above 0, such as 50MB/s")
}

#[derive(Debug, Subcommand)]
pub enum Scrub {
    /// Start to verify the checksums of all stored data.
    ///
    /// The scrub replaces one that is running. Damaged files are repaired from other replicas.
    #[command(after_help = "Examples:
  weft cluster scrub start --wait
  weft cluster scrub start n2 --rate 200MB/s")]
    Start {
        /// Node name. Default: all nodes.
        node: Option<String>,
        /// Maximum rate at which each node reads, such as 200MB/s. Default: 64MiB/s, or storage.scrub_bytes_per_second if
        /// that is higher.
        #[arg(long, value_name = "RATE", value_parser = parse_scrub_rate)]
        rate: Option<u64>,
        /// Wait for the result, and exit with status 1 unless all data was intact.
        #[arg(long)]
        wait: bool,
    },
    /// Show the progress and the result of each node's latest scrubs.
    Status {
        /// Node name. Default: all nodes.
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub enum Upgrade {
    /// Report what an upgrade to this release would cut off or expose, with the remedies. Changes nothing.
    ///
    /// Run it as a cluster administrator, with a node's configuration. Exits with 1 if it finds something, and otherwise with 3
    /// if it cannot read something.
    Check(super::ConfigSource),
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
