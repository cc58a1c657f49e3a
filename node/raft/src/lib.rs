//! Runs many Raft groups on one node.
//!
//! This is the only crate that depends on openraft. Other crates see groups, proposals, log positions and leadership, and supply the
//! state machines by implementing `Machines`.

use std::io;

use bytes::Bytes;
use weft_cluster_base::ids::{Epoch, LogPosition, NodeId};
use weft_host::BoxFuture;

mod acked;
mod any;
mod commits;
mod config;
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
mod quiescence;
mod serve;
pub mod testing;
mod ticks;
mod transfer;
mod types;
mod watch;

pub use any::AnyMachine;
pub use config::RaftGroupConfig;
pub use group::RaftReplica;
pub use groups::{Machines, Parts, RaftGroups, Started};
pub use metrics::Metrics;
pub use types::Command;

/// A snapshot as it travels: small. Files that it names are fetched over bulk streams.
#[derive(Clone, Debug)]
pub struct Manifest {
    /// What its state machine makes of it.
    pub bytes: Bytes,
}

/// A snapshot at its sender: its position, what is sent, and what keeps its files.
pub type PinnedSnapshot = (LogPosition, Manifest, Box<dyn Send + Sync>);

/// The state of one group, driven by its log. One owner task calls it, in order. None of its calls touches the disk; what
/// has to is in the futures that they return.
pub trait StateMachine: Send + 'static {
    /// What it did with a command; returned to the proposer.
    type Applied: Send + 'static;
    /// A snapshot that has arrived whole. Dropped, it leaves no trace.
    type Staged: Send + 'static;

    /// The last position applied, from the checkpoint it was made of; `None` for a new replica.
    fn applied(&self) -> Option<LogPosition>;
    /// The membership as of `applied` (an encoded `internal.v1.StoredMembership`); empty for a new replica.
    fn membership(&self) -> Bytes;
    /// Applies a command. An error stops the node: apply may not fail on what was committed.
    fn apply(&mut self, at: LogPosition, command: Bytes) -> io::Result<Self::Applied>;
    /// A membership or blank entry took effect at `at`; `membership` is `None` for a blank one.
    fn note(&mut self, at: LogPosition, membership: Option<Bytes>);
    /// A run of applies is over: readers may see what they did.
    fn publish(&mut self);
    /// Writes what applies have left in memory, if it is much. The group goes on meanwhile, until it is much again. An
    /// error stops the node, save a full disk (`storage::is_full`): then nothing is lost, and it is asked for again.
    fn write(&self) -> Option<BoxFuture<'static, io::Result<()>>> {
        None
    }
    /// The present state for a replica that is too far behind; its files stay pinned while the last part lives. Taken at
    /// the call; the future waits for the disk.
    fn snapshot(&self) -> BoxFuture<'static, io::Result<PinnedSnapshot>>;
    /// Checks a snapshot from `from` and fetches the files that are missing here. The state stays as it is, and
    /// the log goes on meanwhile. All that can go wrong with a snapshot must go wrong here.
    fn stage(
        &self,
        from: NodeId,
        at: LogPosition,
        membership: Bytes,
        manifest: Manifest,
    ) -> BoxFuture<'static, io::Result<Self::Staged>>;
    /// Replaces the state, which is older than `at`, by what `stage` has made. Durable when it returns.
    fn install(&mut self, at: LogPosition, staged: Self::Staged) -> BoxFuture<'_, io::Result<()>>;
}

/// Who leads a group, as this node's replica knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The Raft term.
    pub epoch: Epoch,
    /// The leader's node, if known.
    pub leader: Option<NodeId>,
    /// This node leads, and has applied an entry of its own term: it may act as the owner.
    pub acting: bool,
}

/// Why a proposal has no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not proposed: another node leads (if known).
    #[error("this node does not lead the group")]
    NotLeader(Option<NodeId>),
    /// Proposed, but leadership was lost before it was known to be committed: it may or may not be.
    #[error("leadership was lost before the commit was confirmed")]
    Unknown,
    /// The group is stopped or fenced here.
    #[error("the group is stopped: {0}")]
    Stopped(String),
}

/// A committed and applied proposal.
pub struct Committed<A> {
    /// Where it is in the log.
    pub at: LogPosition,
    /// What the state machine returned; `None` if it came here as a part of a snapshot.
    pub applied: Option<A>,
    /// Nodes known to have it fsynced: at least a majority. Empty if another leader has committed it, and could not be asked.
    pub fsynced: Vec<NodeId>,
}
