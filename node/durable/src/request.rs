//! A call that has been read completely, so that it can be made without its client.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::timeout;
use weft_cluster_base::caller::{ANONYMOUS, Caller, Claims, Credential};
use weft_cluster_base::errors::{error, over};
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::registry::limits::CALL_BYTES_MAX;
use weft_mesh::{BodyPart, BodySource, CallError, CallSpec, Head, Protocol};
use weft_net::budget::MemoryGrant;
use weft_proto::internal::v1::{CallHead, CallHeader, CallProtocol, StoredCall};
use weft_proto::v1::{Error, ErrorCode};

use crate::DurableCalls;
use crate::headers::IDEMPOTENCY_KEY;

/// The header with which a client allows or forbids a second run.
const IDEMPOTENT: &str = "weft-idempotent";
/// The name of the limit on the memory for requests.
pub(crate) const REQUESTS_LIMIT: &str = "durable_requests_bytes_max";
/// The name of the limit on one body.
pub(crate) const BODY_LIMIT: &str = "durable_call_bytes_max";
/// The size of a gRPC message's prefix: the compression flag and the length.
pub(crate) const GRPC_PREFIX_BYTES: usize = 5;
/// The memory that a call takes besides its headers and body.
const CALL_OVERHEAD_BYTES: usize = 8 << 10;
/// How long a client may pause while it sends its request.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A request with its caller and its options.
pub(crate) struct BufferedCall {
    pub(crate) head: CallHead,
    /// Without `head`, and without the caller's credential.
    pub(crate) options: StoredCall,
    pub(crate) caller: Caller,
    /// Absent for a call from the queue, whose consumer limits its memory.
    _memory: Option<MemoryGrant>,
}

impl BufferedCall {
    pub(crate) fn new(call: &CallSpec<'_>, head: &impl Head, body: Bytes, memory: MemoryGrant) -> BufferedCall {
        let once = call.once || head.header(IDEMPOTENT) == Some(b"false");
        // A client that sends a key asks for one run, whatever the HTTP method implies.
        let idempotent = if head.protocol() == CallProtocol::Http && head.header(IDEMPOTENCY_KEY).is_some() {
            head.header(IDEMPOTENT) == Some(b"true")
        } else {
            call.idempotent
        };
        let fields = head.fields();
        let head = CallHead {
            protocol: head.protocol().into(),
            path: fields.path.to_owned(),
            authority: fields.authority.to_owned(),
            headers: copy_headers(fields.headers),
            body,
            ..CallHead::default()
        };
        let options = StoredCall {
            namespace: call.namespace.to_owned(),
            service: call.service.to_owned(),
            method: call.method.to_owned(),
            client: call.client.to_owned(),
            idempotent,
            once,
            key: call.key,
            hops: call.hops,
            ..StoredCall::default()
        };
        BufferedCall { head, options, caller: call.caller.clone(), _memory: Some(memory) }
    }

    /// Returns the path without its query.
    pub(crate) fn path(&self) -> &str {
        self.head.path.split('?').next().unwrap_or_default()
    }

    /// Returns all values of a header.
    pub(crate) fn header_values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
        let named = self.head.headers.iter().filter(move |header| header.name.eq_ignore_ascii_case(name.as_bytes()));
        named.map(|header| &header.value[..])
    }

    pub(crate) fn spec(&self) -> CallSpec<'_> {
        let options = &self.options;
        CallSpec {
            caller: self.caller.clone(),
            client: &options.client,
            namespace: &options.namespace,
            service: &options.service,
            method: &options.method,
            deadline: None,
            idempotent: options.idempotent,
            once: options.once,
            key: options.key,
            hops: options.hops,
        }
    }

    /// Converts the call for the queue. It keeps what is needed to authorize the caller again, but no secret of Weft's.
    pub(crate) fn to_stored(&self) -> StoredCall {
        let head = Some(CallHead { caller: self.caller.to_wire(), ..self.head.clone() });
        let mut stored = StoredCall { head, ..self.options.clone() };
        match &self.caller.credential {
            Credential::Token(id) => stored.token = id.to_string(),
            Credential::Claims(claims) => match claims.session_token.id() {
                Some(id) => stored.token = id.to_string(),
                None => stored.groups.clone_from(&claims.groups),
            },
            Credential::None | Credential::Node | Credential::Certificate | Credential::User(_) => {}
        }
        stored
    }

    pub(crate) fn from_stored(mut options: StoredCall) -> BufferedCall {
        let mut head = options.head.take().unwrap_or_default();
        let mut caller = Caller::from_wire(head.caller.take());
        caller.credential = match options.token.as_str() {
            "" if &*caller.principal == ANONYMOUS => Credential::None,
            // An identity provider's token expires within minutes, which must not fail a call that was accepted.
            "" => Credential::Claims(Arc::new(Claims {
                groups: options.groups.clone(),
                until: Millis(i64::MAX),
                ..Claims::default()
            })),
            id => Credential::Token(id.into()),
        };
        BufferedCall { head, options, caller, _memory: None }
    }
}

/// Returns the first value of a stored request's header.
pub(crate) fn stored_header<'a>(call: &'a StoredCall, name: &str) -> Option<&'a [u8]> {
    let mut headers = call.head.as_ref()?.headers.iter();
    headers.find(|header| header.name.eq_ignore_ascii_case(name.as_bytes())).map(|header| &header.value[..])
}

pub(crate) fn copy_headers<'a>(headers: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Vec<CallHeader> {
    let copy = |(name, value)| CallHeader { name: Bytes::copy_from_slice(name), value: Bytes::copy_from_slice(value) };
    headers.map(copy).collect()
}

/// Returns the largest body of a protocol, with its framing.
pub(crate) fn body_bytes_max(protocol: CallProtocol) -> usize {
    CALL_BYTES_MAX + if protocol == CallProtocol::Unspecified { GRPC_PREFIX_BYTES } else { 0 }
}

impl DurableCalls {
    /// Reads a request's body to its end.
    pub(crate) async fn read_call<P: Protocol>(
        &self,
        call: &CallSpec<'_>,
        head: &P::Request,
        mut source: impl BodySource<P>,
    ) -> Result<BufferedCall, CallError> {
        let mut memory = self.0.requests.grant();
        let mut body = BytesMut::new();
        loop {
            let part = timeout(READ_TIMEOUT, source.next()).await.map_err(|_| {
                let message = format!(
                    "the request sent nothing for {READ_TIMEOUT:?} and has not ended: only unary calls can have an \
                     idempotency key or be queued"
                );
                error(ErrorCode::InvalidArgument, message)
            })?;
            let (data, is_last) = match part? {
                BodyPart::Data(data, is_last) => (data, is_last),
                BodyPart::Trailers(_) | BodyPart::End => (Bytes::new(), true),
            };
            reserve(&mut memory, head, body.len() + data.len())?;
            body.extend_from_slice(&data);
            if !data.is_empty() {
                source.release(data.len());
            }
            if is_last {
                return Ok(BufferedCall::new(call, head, body.freeze(), memory));
            }
        }
    }
}

/// Checks the size of a request, and reserves its memory.
pub(crate) fn reserve(memory: &mut MemoryGrant, head: &impl Head, body_bytes: usize) -> Result<(), Error> {
    if body_bytes > body_bytes_max(head.protocol()) {
        let message = format!(
            "the request body exceeds {CALL_BYTES_MAX} bytes, the limit for a call that has an idempotency key or is queued"
        );
        return Err(over(ErrorCode::TooLarge, BODY_LIMIT, CALL_BYTES_MAX as u64, message));
    }
    let header_bytes: usize = head.fields().headers.map(|(name, value)| name.len() + value.len()).sum();
    if memory.resize((CALL_OVERHEAD_BYTES + header_bytes + body_bytes) as u64) {
        return Ok(());
    }
    let message = "this node has no memory for another call that has an idempotency key or is queued; retry later";
    Err(over(ErrorCode::Overloaded, REQUESTS_LIMIT, memory.budget().bytes_max().unsigned_abs(), message))
}
