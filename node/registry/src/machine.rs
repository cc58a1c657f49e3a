//! The registry's state machine: `weft_cluster_registry::registry::State`, saved in checkpoints and published after each run of entries.

use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use weft_cluster_base::ids::{LogPosition, NodeId};
use weft_cluster_registry::registry::State;

use bytes::Bytes;
use prost::Message;
use weft_host::{BoxFuture, Host};
use weft_proto::internal::v1::{
    RegistryCheckpoint, RegistryEntry, RegistryOutcome, RegistryState, StoredMembership, WatchEntry,
};
use weft_raft::{EncodedManifest, PinnedSnapshot, RaftReplica, StateMachine};
use weft_storage::{Checkpointed, Extents, FULL_PAUSE, FrozenReplica, Storage, is_full};

use super::RegistryHandle;

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("registry: {error}"))
}

/// The parts of the replica that checkpoints need.
pub struct CheckpointContext {
    inner: Mutex<Inner>,
    group: OnceLock<RaftReplica>,
    encoded_bytes: Arc<AtomicUsize>,
}

#[derive(Default)]
struct Inner {
    state: State,
    membership: Bytes,
    frozen: Option<LogPosition>,
}

impl CheckpointContext {
    /// Records the running Raft group, whose log later checkpoints purge.
    pub fn started(&self, group: RaftReplica) {
        // Set once per replica; a second call would be the same group.
        let _ = self.group.set(group);
    }

    fn with<T>(&self, work: impl FnOnce(&mut Inner) -> T) -> T {
        work(&mut self.inner.lock())
    }
}

impl Checkpointed for CheckpointContext {
    fn freeze(&self, force: bool) -> Option<FrozenReplica> {
        let (at, state, membership) = self.with(|inner| {
            let at = inner.state.applied().filter(|at| force || Some(*at) != inner.frozen)?;
            Some((at, inner.state.clone(), inner.membership.clone()))
        })?;
        let membership = StoredMembership::decode(membership).expect("encoded by weft-raft");
        let state = Bytes::from(state.to_proto().encode_to_vec());
        self.encoded_bytes.store(state.len(), Ordering::Relaxed);
        let state = RegistryCheckpoint { state, membership: Some(membership) }.encode_to_vec().into();
        Some(FrozenReplica { at, state, extents: Extents::default() })
    }

    fn checkpointed(&self, at: LogPosition) {
        self.with(|inner| inner.frozen = inner.frozen.max(Some(at)));
        if let Some(group) = self.group.get() {
            group.checkpointed(at);
        }
    }
}

/// This node's replica of the registry.
pub struct RegistryReplica {
    context: Arc<CheckpointContext>,
    registry: RegistryHandle,
    storage: Storage,
    host: Arc<dyn Host>,
    entries: Vec<WatchEntry>,
}

impl RegistryReplica {
    /// A replica from its last checkpoint, or a new one.
    pub fn recover(
        registry: RegistryHandle,
        storage: Storage,
        host: Arc<dyn Host>,
        checkpoint: Option<(LogPosition, Bytes)>,
    ) -> io::Result<(RegistryReplica, Arc<CheckpointContext>)> {
        let mut inner = Inner::default();
        let encoded_bytes = registry.inner.encoded_bytes.clone();
        if let Some((at, bytes)) = checkpoint {
            let checkpoint = RegistryCheckpoint::decode(bytes).map_err(invalid)?;
            encoded_bytes.store(checkpoint.state.len(), Ordering::Relaxed);
            let state = RegistryState::decode(checkpoint.state).map_err(invalid)?;
            inner.state = State::from_proto(state).map_err(invalid)?;
            inner.membership = checkpoint.membership.unwrap_or_default().encode_to_vec().into();
            inner.frozen = Some(at);
            if inner.state.applied() != Some(at) {
                return Err(invalid("the checkpoint does not match its recorded position"));
            }
            registry.publish(&inner.state, Vec::new());
        }
        let context = Arc::new(CheckpointContext { inner: Mutex::new(inner), group: OnceLock::new(), encoded_bytes });
        Ok((RegistryReplica { context: context.clone(), registry, storage, host, entries: Vec::new() }, context))
    }
}

/// A snapshot that has been read.
pub struct ReceivedSnapshot {
    state: State,
    membership: Bytes,
}

impl StateMachine for RegistryReplica {
    type Applied = RegistryOutcome;
    type Staged = ReceivedSnapshot;

    fn applied(&self) -> Option<LogPosition> {
        self.context.with(|inner| inner.state.applied())
    }

    fn membership(&self) -> Bytes {
        self.context.with(|inner| inner.membership.clone())
    }

    fn apply(&mut self, at: LogPosition, command: Bytes) -> io::Result<RegistryOutcome> {
        let entry = RegistryEntry::decode(command).map_err(invalid)?;
        // Later entries may use features that this version lacks, and applying them would make this replica diverge.
        let level = self.context.with(|inner| inner.state.level());
        let known = self.registry.feature_level_max();
        if level > known {
            return Err(io::Error::other(super::unsupported_level_message(level, known)));
        }
        let outcome = self.context.with(|inner| inner.state.apply(at, &entry));
        self.entries.push(WatchEntry { index: at.index, term: at.term, entry: Some(entry) });
        Ok(outcome)
    }

    fn apply_raft_entry(&mut self, at: LogPosition, membership: Option<Bytes>) {
        self.context.with(|inner| {
            inner.state.apply_raft_entry(at);
            if let Some(membership) = membership {
                inner.membership = membership;
            }
        });
        self.entries.push(WatchEntry { index: at.index, term: at.term, entry: None });
    }

    fn publish(&mut self) {
        let state = self.context.with(|inner| inner.state.clone());
        self.registry.publish(&state, std::mem::take(&mut self.entries));
    }

    fn snapshot(&self) -> BoxFuture<'static, io::Result<PinnedSnapshot>> {
        let state = self.context.with(|inner| inner.state.clone());
        let host = self.host.clone();
        Box::pin(async move {
            let at = state.applied().ok_or_else(|| invalid("there is no state to snapshot"))?;
            // A large state would stall the Raft thread for so long that peers declare this node dead.
            let bytes = host.run_blocking(move || state.to_proto().encode_to_vec()).await;
            let manifest = EncodedManifest { bytes: bytes.into() };
            Ok((at, manifest, Box::new(()) as Box<dyn Send + Sync>))
        })
    }

    fn stage(
        &self,
        _from: NodeId,
        at: LogPosition,
        membership: Bytes,
        manifest: EncodedManifest,
    ) -> BoxFuture<'static, io::Result<ReceivedSnapshot>> {
        let host = self.host.clone();
        Box::pin(async move {
            let read = move || -> io::Result<State> {
                State::from_proto(RegistryState::decode(manifest.bytes).map_err(invalid)?).map_err(invalid)
            };
            let state = host.run_blocking(read).await?;
            if state.applied() != Some(at) {
                return Err(invalid("the snapshot does not match the position that its sender specified"));
            }
            Ok(ReceivedSnapshot { state, membership })
        })
    }

    fn install(&mut self, _at: LogPosition, staged: ReceivedSnapshot) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let ReceivedSnapshot { state, membership } = staged;
            self.context.with(|inner| {
                inner.state = state;
                inner.membership = membership;
            });
            self.entries.clear();
            loop {
                match self.storage.checkpoint().await {
                    // Waiting for disk space is safe: the state is in memory, and the log is not purged until the
                    // checkpoint is durable.
                    Err(error) if is_full(&error) => tokio::time::sleep(FULL_PAUSE).await,
                    taken => return taken,
                }
            }
        })
    }
}
