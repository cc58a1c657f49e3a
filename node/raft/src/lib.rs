//! Runs many Raft groups on one node. This is the only crate that depends on openraft.
//!
//! [`RaftGroups`] creates, recovers, fences and deletes replicas, and serves peers' requests. A [`RaftReplica`]
//! proposes commands and publishes its [`Leadership`]. Other crates supply each group's [`StateMachine`] through
//! [`MachineFactory`]. Logs are stored in `weft-storage`'s journal, and messages travel on `Lane::Raft`. All tasks of a
//! group run on one Raft thread.
//!
//! # Protocol
//!
//! The protocol is Raft with pre-vote and joint consensus, with these additions:
//!
//! - **Startup.** No message is sent or served until [`RaftGroups::start_participating`], so that peers can first
//!   reject a stale data directory. A restarted leader does not resume its term.
//! - **Replication.** Appends are pipelined (`pipeline`), commit notifications are merged into later appends
//!   (`commits`), and a new leader probes with empty appends before it resends old entries (`probe`). A majority of
//!   followers can commit before the leader's own disk has the entry.
//! - **Elections.** A voter with a live leader rejects vote requests. If it knows no leader, or the leader's lease was
//!   waived because the leader is dead, it votes immediately. This is safe because reads use ReadIndex and never a
//!   lease.
//! - **Leadership transfer.** The leader blocks new proposals, finishes those in flight, waits until the successor has
//!   its whole log, and has it campaign. If that fails, the leader continues in the same term (`transfer`).
//! - **Quiescence.** An idle, fully replicated group stops its timers. One message per pair of nodes replaces the
//!   heartbeats of all such groups (`quiescence`).
//! - **Reads.** A quorum must accept an append that was sent after the read began (`confirmations`).
//! - **Snapshots.** A snapshot is a manifest of any size, sent in pieces on a stream of its own (`snapshots`). The receiver
//!   fetches its files before openraft sees it. Checkpoints, not snapshots, determine how far the log is purged.
//!
//! # Invariants
//!
//! - Votes and entries are durable before they are acknowledged.
//! - A leader acts only after it has applied an entry of its own term.
//! - A proposal returns only after its effects are visible to readers. [`ProposeError::Unknown`] means that it may
//!   still commit.
//! - A replica that lacks entries it acknowledged, or whose committed entries contradict its leader, stops serving and
//!   is fenced (`serve`). It is rebuilt under a new replica ID, because it may have lost votes too.
//! - A failure to apply a committed entry aborts the process. A full disk only pauses the replica.

use std::io;

use bytes::Bytes;
use weft_cluster_base::ids::{Epoch, LogPosition, NodeId};
use weft_host::BoxFuture;

mod acked;
mod any;
mod commits;
mod config;
mod confirmations;
mod convert;
mod group;
mod groups;
mod log;
mod machine;
mod membership;
mod metrics;
mod network;
pub mod offline;
mod pipeline;
mod probe;
mod progress;
mod quiescence;
mod readers;
mod serve;
mod snapshots;
pub mod testing;
mod ticks;
mod transfer;
mod types;
mod voting;
mod watch;

pub use any::AnyMachine;
pub use config::RaftGroupConfig;
pub use group::RaftReplica;
pub use groups::{MachineFactory, RaftDependencies, RaftGroups, StartedCallback};
pub use metrics::Metrics;
pub use snapshots::FailingSnapshots;
pub use transfer::TransferHook;
pub use types::Command;

/// The part of a snapshot that is sent in the Raft message: the state, and a list of files that the receiver fetches
/// over bulk streams.
#[derive(Clone, Debug)]
pub struct EncodedManifest {
    /// Opaque bytes, defined by the state machine.
    pub bytes: Bytes,
}

/// A snapshot on the sending node: its position, its manifest, and a guard that pins its files.
pub type PinnedSnapshot = (LogPosition, EncodedManifest, Box<dyn Send + Sync>);

/// The state of one group, driven by its log. Calls are never concurrent. No method may touch the disk directly: disk
/// work belongs in the returned futures.
pub trait StateMachine: Send + 'static {
    /// The result of a command, which is returned to the proposer.
    type Applied: Send + 'static;
    /// A completely received snapshot. Dropping it discards the received data.
    type Staged: Send + 'static;

    /// The last applied position, initially that of the checkpoint. `None` for a new replica.
    fn applied(&self) -> Option<LogPosition>;
    /// The membership as of `applied` (an encoded `internal.v1.StoredMembership`); empty for a new replica.
    fn membership(&self) -> Bytes;
    /// Applies a committed command. An error aborts the process.
    fn apply(&mut self, at: LogPosition, command: Bytes) -> io::Result<Self::Applied>;
    /// Applies a membership entry, or a blank entry if `membership` is `None`.
    fn apply_raft_entry(&mut self, at: LogPosition, membership: Option<Bytes>);
    /// Makes the entries applied so far visible to readers. Called after each run of entries.
    fn publish(&mut self);
    /// Returns a write of buffered data, if enough has accumulated. Entries continue to be applied meanwhile, until the
    /// next write is due. If the disk is full (`weft_storage::is_full`), nothing may be lost and this is called again.
    /// Any other error aborts the process.
    fn write(&self) -> Option<BoxFuture<'static, io::Result<()>>> {
        None
    }
    /// Captures the current state for a replica that is too far behind. The state is captured during the call, and the
    /// future only waits for the disk.
    fn snapshot(&self) -> BoxFuture<'static, io::Result<PinnedSnapshot>>;
    /// Validates a snapshot from node `from` and fetches the missing files, without changing the state. Entries
    /// continue to be applied meanwhile. Every recoverable failure must occur here, because an error in `install` stops
    /// the replica.
    fn stage(
        &self,
        from: NodeId,
        at: LogPosition,
        membership: Bytes,
        manifest: EncodedManifest,
    ) -> BoxFuture<'static, io::Result<Self::Staged>>;
    /// Replaces the state, which is older than `at`, with the staged snapshot. Durable on return.
    fn install(&mut self, at: LogPosition, staged: Self::Staged) -> BoxFuture<'_, io::Result<()>>;
}

/// A group's leadership, as known to this node's replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The Raft term.
    pub epoch: Epoch,
    /// The leader's node, if known.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader and has applied an entry of its own term. Only then may it act as the owner.
    pub acting: bool,
}

/// The reason why a proposal returned no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The command was not proposed, because this node is not the leader. Contains the leader, if known.
    #[error("this node does not lead the group")]
    NotLeader(Option<NodeId>),
    /// The command may have been proposed, but no commit was confirmed. It may or may not be committed.
    #[error("leadership was lost before the commit was confirmed")]
    Unknown,
    /// The group is stopped or fenced here.
    #[error("the group is stopped: {0}")]
    Stopped(String),
}

/// A committed and applied proposal.
pub struct CommittedProposal<A> {
    /// The entry's position in the log.
    pub at: LogPosition,
    /// The state machine's result, or `None` if the entry was applied on this node as part of a snapshot.
    pub applied: Option<A>,
    /// The nodes known to have fsynced the entry: at least a majority. Empty if a later leader committed it and could
    /// not be queried.
    pub fsynced: Vec<NodeId>,
}
