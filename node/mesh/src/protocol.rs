//! What `calls` asks of a protocol. Which instance a call goes to, whether it is made again and how long it may wait is
//! decided for all of them alike.

use std::sync::Arc;

use weft_cluster::caller::Trace;
use weft_proto::internal::v1::{CallHeader, CallProtocol, InstanceRecord};

use super::PoolContext;
use super::body::{BodySource, CallClient, ReplayableRequest};
use super::failure::CallError;

/// A protocol that calls are carried in: its connections to one instance, and the heads that nobody else understands.
pub trait Protocol: Sized + Send + Sync + 'static {
    /// What goes before the body of a request.
    type Request: Head;
    /// What goes before the body of an answer.
    type Response: Head;
    /// What may come behind a body.
    type Trailers: Head + Clone;

    /// No connection yet: they are opened when they are needed.
    fn new(instance: &InstanceRecord, shared: Arc<PoolContext>) -> Arc<Self>;

    /// Whether its connections go where the record says.
    fn fits(&self, instance: &InstanceRecord) -> bool;

    /// Sends a request to the instance and passes the answer on to `client`; `on_head` is told when that begins. Both ends
    /// want to be looked after until it is over: `relay` does so.
    ///
    /// # Errors
    /// Honest about what came to the instance.
    fn carry(
        self: &Arc<Self>,
        request: &mut ReplayableRequest<'_, Self, impl BodySource<Self>>,
        client: &mut impl CallClient<Self>,
        on_head: &mut (impl FnMut() + Send),
    ) -> impl Future<Output = Result<(), CallError>> + Send;

    /// The regular look at the connections: closes those that are idle, and all of an instance that is not `healthy`.
    /// What comes back after that may be another process.
    fn sweep(self: &Arc<Self>, healthy: bool);
}

/// What goes before a body or behind it. Links carry it in the fields of call.proto.
pub trait Head: Sized + Send + Sync {
    /// Its fields.
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>>;

    /// What a call with this head is carried in: its home node tells by it who reads the rest.
    fn protocol(&self) -> CallProtocol {
        CallProtocol::Unspecified
    }

    /// Of a request: the same as part of this trace; `None` where the protocol has no place for it.
    fn traced(&self, _trace: &Trace) -> Option<Self> {
        None
    }

    /// Of an answer or its trailers: the code that the instance has ended the call with, if this says so.
    fn code(&self) -> Option<&'static str> {
        None
    }

    /// Reads what a peer has sent.
    ///
    /// # Errors
    /// The peer broke the protocol's rules: one sentence.
    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String>;
}

/// The fields of a head or of trailers. Headers are names with values.
#[derive(Default)]
pub struct Fields<T, H> {
    /// Of a request: what is called.
    pub path: T,
    /// Of a request: whom its client has called.
    pub authority: T,
    /// Of an answer.
    pub status: u32,
    /// Of all.
    pub headers: H,
}
