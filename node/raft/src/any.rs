//! State machines of every kind as one. What a machine has made comes back to it by way of openraft, which knows one type only.

use std::any::Any;
use std::io;

use bytes::Bytes;
use weft_cluster_base::ids::{LogPosition, NodeId};
use weft_host::BoxFuture;

use super::{Manifest, PinnedSnapshot, StateMachine};

/// Something that a state machine has made. An enum would have to name the registry's and the shards' types, which are above this
/// crate; a type parameter would compile openraft once for each kind of machine.
pub(super) type Made = Box<dyn Any + Send>;

/// Any [`StateMachine`]. Its methods are those, with what it makes in boxes.
#[allow(missing_docs)]
pub trait AnyMachine: Send {
    fn applied(&self) -> Option<LogPosition>;
    fn membership(&self) -> Bytes;
    fn apply(&mut self, at: LogPosition, command: Bytes) -> io::Result<Made>;
    fn note(&mut self, at: LogPosition, membership: Option<Bytes>);
    fn publish(&mut self);
    fn write(&self) -> Option<BoxFuture<'static, io::Result<()>>>;
    fn snapshot(&self) -> BoxFuture<'static, io::Result<PinnedSnapshot>>;
    fn stage(
        &self,
        from: NodeId,
        at: LogPosition,
        membership: Bytes,
        manifest: Manifest,
    ) -> BoxFuture<'static, io::Result<Made>>;
    fn install(&mut self, at: LogPosition, staged: Made) -> BoxFuture<'_, io::Result<()>>;
}

impl<M: StateMachine> AnyMachine for M {
    fn applied(&self) -> Option<LogPosition> {
        StateMachine::applied(self)
    }

    fn membership(&self) -> Bytes {
        StateMachine::membership(self)
    }

    fn apply(&mut self, at: LogPosition, command: Bytes) -> io::Result<Made> {
        StateMachine::apply(self, at, command).map(|applied| Box::new(applied) as Made)
    }

    fn note(&mut self, at: LogPosition, membership: Option<Bytes>) {
        StateMachine::note(self, at, membership);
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
        manifest: Manifest,
    ) -> BoxFuture<'static, io::Result<Made>> {
        let staging = StateMachine::stage(self, from, at, membership, manifest);
        Box::pin(async move { Ok(Box::new(staging.await?) as Made) })
    }

    fn install(&mut self, at: LogPosition, staged: Made) -> BoxFuture<'_, io::Result<()>> {
        let staged = staged.downcast().expect("a group has one machine, and it has staged this");
        StateMachine::install(self, at, *staged)
    }
}
