//! The traits that a protocol implements. Instance selection, retries and timeouts are the same for all protocols.

use std::sync::Arc;

use weft_cluster_base::caller::Trace;
use weft_cluster_registry::policy::ResponseStatus;
use weft_proto::internal::v1::{CallHeader, CallProtocol, InstanceRecord};

use super::body::{BodySource, CallClient, ReplayableRequest};
use super::failure::CallError;
use super::trusted::TrustedHeaders;
use crate::PoolContext;

/// The header that names a client's connection, in protocols whose calls run in the order of their connection.
pub(crate) const CLIENT_HEADER: &str = ":client";

/// A protocol for calls: its connection pool for one instance, and its header types.
pub trait Protocol: Sized + Send + Sync + 'static {
    /// The request headers.
    type Request: Head;
    /// The response headers.
    type Response: Head;
    /// The trailers that can follow a body.
    type Trailers: Head + Clone;

    /// The protocol's name in requests for loans, if nodes other than the home node may call its instances.
    const DIRECT: Option<CallProtocol> = None;

    /// Returns the pool's connection limit, if `DIRECT` is set.
    fn limit(&self) -> Option<&dyn DivisibleLimit> {
        None
    }

    /// Creates an empty pool. Connections are opened on demand.
    fn new(instance: &InstanceRecord, shared: Arc<PoolContext>) -> Arc<Self>;

    /// Returns whether the pool's endpoint still matches the instance's record.
    fn matches_record(&self, instance: &InstanceRecord) -> bool;

    /// Sends a request to the instance and the response to `client`.
    /// Both ends must be polled until the call ends, which `relay` does.
    ///
    /// # Errors
    /// The error must state accurately whether any byte may have reached the instance.
    fn send(
        self: &Arc<Self>,
        request: &mut ReplayableRequest<'_, Self, impl BodySource<Self>>,
        trusted: TrustedHeaders<'_>,
        client: &mut impl CallClient<Self>,
    ) -> impl Future<Output = Result<(), CallError>> + Send;

    /// Returns whether the pool knows something about the instance that is costly to learn again, so that nodes other than the home node
    /// keep it too.
    fn has_detected_state(&self) -> bool {
        false
    }

    /// Called periodically. Closes idle connections, or all of them if the instance is not `healthy`,
    /// because it may come back as another process.
    fn sweep(self: &Arc<Self>, healthy: bool);
}

/// A limit on the connections to an instance, of which each calling node holds a part.
pub trait DivisibleLimit: Sync {
    /// Returns the configured limit.
    fn total(&self) -> usize;

    /// Returns the part that this node's recent calls need, with room to grow.
    fn demand(&self) -> usize;

    /// Sets this node's part. Returns its size, which is larger while more connections are in use.
    fn resize(&self, part: usize) -> usize;

    /// Returns whether the instance seems to serve one connection at a time, so that one node's idle connection would block the others.
    fn seems_serial(&self) -> bool {
        false
    }

    /// Records that a new connection to the instance was slow to respond.
    fn suspect_serial(&self) {}
}

/// The headers or trailers of a message, which links carry in the fields of call.proto.
pub trait Head: Sized + Send + Sync {
    /// Returns the fields to encode.
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>>;

    /// Returns the call's protocol, by which the home node selects the proxy.
    fn protocol(&self) -> CallProtocol {
        CallProtocol::Unspecified
    }

    /// Returns whether the request stands for a TCP connection, which no other node can make for this one.
    fn is_connection(&self) -> bool {
        false
    }

    /// Returns a copy of a request with this trace context, or `None` if the protocol cannot carry it.
    fn traced(&self, _trace: &Trace) -> Option<Self> {
        None
    }

    /// Returns a request's path, without its query.
    fn path(&self) -> &str {
        let path = self.fields().path;
        path.split_once('?').map_or(path, |(path, _)| path)
    }

    /// Returns the first value of a header. `name` must be in lower case.
    fn header(&self, name: &str) -> Option<&[u8]> {
        self.header_values(name).next()
    }

    /// Returns all values of a header.
    fn header_values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.fields().headers.filter(|(other, _)| other.eq_ignore_ascii_case(name.as_bytes())).map(|(_, value)| value)
    }

    /// Removes the headers that only nodes may set from a request's trailers.
    fn remove_trusted(&mut self) {}

    /// Returns the call's status, if these response headers or trailers contain it. Without one, a call is a success.
    fn response_status(&self) -> Option<ResponseStatus> {
        None
    }

    /// Returns the status in the first data of the response to this request, if the protocol puts it there.
    fn status_in_response(&self, _data: &[u8]) -> Option<ResponseStatus> {
        None
    }

    /// Returns whether these are the headers of an interim (1xx) response, which another response follows.
    fn is_interim(&self) -> bool {
        false
    }

    /// Decodes fields received from a peer.
    ///
    /// # Errors
    /// Returns a message if the fields violate the protocol.
    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String>;
}

/// The protocol-independent fields of headers or trailers.
#[derive(Default)]
pub struct Fields<T, H> {
    /// The path of a request.
    pub path: T,
    /// The authority of a request.
    pub authority: T,
    /// The status of a response.
    pub status: u32,
    /// The header names and values.
    pub headers: H,
}
