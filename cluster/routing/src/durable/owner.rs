//! Decides whether a request is a retry of the call in a record. In doubt, it neither runs nor gets the response.

use bytes::Bytes;
use weft_cluster_base::errors::error;
use weft_proto::internal::v1::{CallOwner, CallWhole, KeyedCallRecord};
use weft_proto::v1::{CallState, Error, ErrorCode};

use super::response_header;

/// The digests by which a request is compared with a record.
#[derive(Clone, Debug, Default)]
pub struct RequestDigests {
    /// Covers the method, the path, the routing key and the body.
    pub fingerprint: Bytes,
    /// Covers the host and the caller.
    pub owner: CallOwner,
    /// The fingerprint of a record without an owner, which is the form below feature level 5.
    pub ownerless_fingerprint: Bytes,
    /// Whether another caller could have written a matching record without an owner.
    pub needs_owner: bool,
}

impl RequestDigests {
    /// Checks that the request is a retry of the record's call, by the same caller.
    ///
    /// # Errors
    /// `IDEMPOTENCY_KEY_REUSED`. It advises a new key only if the request certainly differs, because a retry would then run again.
    pub fn check(&self, record: &KeyedCallRecord) -> Result<(), Error> {
        let message = match &record.owner {
            Some(owner) if !self.is_from(owner) => {
                "this idempotency key was used with other headers, possibly by another caller, and that call may have run; \
                 retry with the original headers, or ask the service for the result"
            }
            Some(_) if record.fingerprint != self.fingerprint => {
                "this idempotency key was already used for a different request; use a new key for each operation"
            }
            None if self.needs_owner || record.fingerprint != self.ownerless_fingerprint => {
                "this idempotency key was used for a different request or possibly by another caller, and that call may \
                 have run; retry with the original request and credentials, or ask the service for the result"
            }
            _ => return Ok(()),
        };
        Err(error(ErrorCode::IdempotencyKeyReused, message))
    }

    /// Returns whether the request may take the key, because the service has rejected the credentials of the record's call.
    pub fn may_replace(&self, record: &KeyedCallRecord) -> bool {
        let has_other_owner = record.owner.as_ref().is_some_and(|owner| !self.is_from(owner));
        record.response.as_ref().is_some_and(is_unauthenticated)
            && (record.state() == CallState::Failed || has_other_owner)
    }

    fn is_from(&self, stored: &CallOwner) -> bool {
        let own = &self.owner;
        let is_same_host = own.host == stored.host || own.host.is_empty() || stored.host.is_empty();
        let is_same_identity = !own.identity.is_empty() && own.identity == stored.identity;
        let has_same_headers =
            own.credentials == stored.credentials && (stored.headers.is_empty() || own.headers == stored.headers);
        is_same_host && (is_same_identity || has_same_headers)
    }
}

/// Returns whether a response is 401 or gRPC's `UNAUTHENTICATED`.
pub(super) fn is_unauthenticated(response: &CallWhole) -> bool {
    response.status == 401 || response_header(response, "grpc-status") == Some(b"16")
}
