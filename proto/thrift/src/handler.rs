//! Encodes calls to a user's `EventHandler` service, and decodes the responses.

use weft_proto::v1::{Event, HandleResponse, Verdict};
use weft_thrift_wire::{Limits, Protocol, Tree};

use crate::records::{EventContext, TryAgain};
use crate::service::{RETURNED, THROWN};
use crate::value::{Fields, Form, IdlMismatch, Value};

/// The method of `EventHandler`.
pub const HANDLE: &str = "handle";

/// The arguments of `handle`, as the body of a message in the binary protocol.
pub fn handle_arguments(event: Event, context: EventContext) -> Vec<u8> {
    let arguments = [(1, event.write(Form::Plain)), (2, context.write(Form::Plain))];
    let arguments = arguments.into_iter().filter_map(|(id, value)| Some((id, value?)));
    Tree::Struct(arguments.collect()).write(Protocol::Binary)
}

/// An invalid response to `handle`. The message is a phrase for use in the caller's own message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HandleResultError(String);

/// Decodes the result of `handle` from a message body in the binary protocol.
///
/// # Errors
/// A phrase that describes the invalid response, for use in the caller's error message.
pub fn handle_result(body: &[u8], limits: Limits) -> Result<HandleResponse, HandleResultError> {
    let tree = Tree::read(Protocol::Binary, body, limits).map_err(|error| HandleResultError(error.to_string()))?;
    let read = || {
        let mut fields = Fields::of(tree, Form::Plain)?;
        if let Some(TryAgain { reason, delay_ms }) = fields.take(THROWN, "again")? {
            let verdict = Verdict::Retry.into();
            return Ok(Some(HandleResponse { verdict, delay_ms, reason, ..HandleResponse::default() }));
        }
        fields.take::<Option<HandleResponse>>(RETURNED, "the result")
    };
    let result = read().map_err(|mismatch: IdlMismatch| HandleResultError(mismatch.to_string()))?;
    result.ok_or_else(|| HandleResultError("neither a result nor an exception of weft.thrift".to_owned()))
}
