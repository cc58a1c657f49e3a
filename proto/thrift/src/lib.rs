//! Weft's own API for Thrift clients as `weft.thrift` has it, in Rust: what its structs are read into and written from, mostly
//! the messages of `weft.v1`, and its service as a trait. A test holds both against the file.
//!
//! ```text
//! Form::read(protocol, body) -> Tree            the struct of a call's arguments
//! serve(&mut server, method, arguments, form)   makes the call: `server` is a `Weft`
//! thrown(error, form)                           the result of a call that has failed
//! handle_arguments(event, context)              a call of a user's `EventHandler`, and what it answers: handle_result
//! ```

mod handler;
mod records;
mod service;
mod value;

pub use handler::{HANDLE, handle_arguments, handle_result};
pub use records::{
    CallResult, Delivery, EventContext, Handler, Instance, ObserveRequest, Observed, PollRequest, PublishResult,
    Schedule, ScheduleDescription, TopicDescription, TryAgain,
};
pub use service::{Failure, Weft, serve, thrown};
pub use value::{Form, Misfit, Value};

/// The text of `weft.thrift`.
pub const IDL: &str = include_str!("../weft.thrift");

#[cfg(test)]
mod tests;
