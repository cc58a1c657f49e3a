//! Rust bindings for Weft's Thrift API, `weft.thrift`: conversions between its structs and Rust types (mostly `weft.v1` messages),
//! and its service as a trait. A test checks both against the IDL file.
//!
//! ```text
//! Form::read(protocol, body) -> Tree            decodes a call's argument struct
//! serve(&mut server, method, arguments, form)   dispatches the call to `server`, which implements `Weft`
//! thrown(error, form)                           encodes the result of a failed call
//! handle_arguments(event, context)              encodes a call to a user's `EventHandler`; handle_result decodes the response
//! ```

mod handler;
mod records;
mod service;
mod value;

pub use handler::{HANDLE, HandleResultError, handle_arguments, handle_result};
pub use records::{
    AckPublish, CallResult, Delivery, EventContext, Handler, Instance, ObserveRequest, Observed, PollRequest,
    PublishResult, Schedule, ScheduleDescription, TopicDescription, TryAgain,
};
pub use service::{Failure, Weft, serve, thrown};
pub use value::{Form, IdlMismatch, Value};

/// The text of `weft.thrift`.
pub const IDL: &str = include_str!("../weft.thrift");

#[cfg(test)]
mod tests;
