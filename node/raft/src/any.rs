//! Type erasure for state machines, because openraft passes their results back through a single type.

use std::any::Any;
use std::io;

use bytes::Bytes;
use weft_cluster_base::ids::{LogPosition, NodeId};
use weft_host::BoxFuture;

use super::{EncodedManifest, PinnedSnapshot, StateMachine};

/// A value returned by a state machine. An enum would have to name the registry's and the shards' types, which depend
/// on this crate, and a type parameter would compile openraft once per kind of state machine.
pub(super) type ErasedValue = Box<dyn Any + Send>;

/// An object-safe [`StateMachine`], with its associated types boxed.
#[allow(missing_docs)]
pub trait AnyMachine: Send {
    fn applied(&self) -> Option<LogPosition>;
    fn membership(&self) -> Bytes;
    fn apply(&mut self, at: LogPosition, command: Bytes) -> io::Result<ErasedValue>;
    fn apply_raft_entry(&mut self, at: LogPosition, membership: Option<Bytes>);
    fn publish(&mut self);
    fn write(&self) -> Option<BoxFuture<'static, io::Result<()>>>;
    fn snapshot(&self) -> BoxFuture<'static, io::Result<PinnedSnapshot>>;
    fn stage(
        &self,
        from: NodeId,
        at: LogPosition,
        membership: Bytes,
        manifest: EncodedManifest,
    ) -> BoxFuture<'static, io::Result<ErasedValue>>;
    fn install(&mut self, at: LogPosition, staged: ErasedValue) -> BoxFuture<'_, io::Result<()>>;
}

impl<M: StateMachine> AnyMachine for M {
    fn applied(&self) -> Option<LogPosition> {
        StateMachine::applied(self)
    }

    fn membership(&self) -> Bytes {
        StateMachine::membership(self)
    }

    fn apply(&mut self, at: LogPosition, command: Bytes) -> io::Result<ErasedValue> {
        StateMachine::apply(self, at, command).map(|applied| Box::new(applied) as ErasedValue)
    }

    fn apply_raft_entry(&mut self, at: LogPosition, membership: Option<Bytes>) {
        StateMachine::apply_raft_entry(self, at, membership);
    }

    fn publish(&mut self) {
        StateMachine::publish(self);
    }

    fn write(&self) -> Option<BoxFuture<'static, io::Result<()>>> {
        StateMachine::write(self)
    }

    fn snapshot(&self) -> BoxFuture<'static, io::Result<PinnedSnapshot>> {
        StateMachine::snapshot(self)
    }

    fn stage(
        &self,
        from: NodeId,
        at: LogPosition,
        membership: Bytes,
        manifest: EncodedManifest,
    ) -> BoxFuture<'static, io::Result<ErasedValue>> {
        let staging = StateMachine::stage(self, from, at, membership, manifest);
        Box::pin(async move { Ok(Box::new(staging.await?) as ErasedValue) })
    }

    fn install(&mut self, at: LogPosition, staged: ErasedValue) -> BoxFuture<'_, io::Result<()>> {
        let staged = staged.downcast().expect("the same state machine staged this snapshot");
        StateMachine::install(self, at, *staged)
    }
}
