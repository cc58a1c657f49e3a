//! JSON-to-gRPC transcoding: maps HTTP requests to methods, converts messages to and from JSON, and generates the OpenAPI document.
//!
//! The crate works on descriptors, text and bytes, and does no I/O. `weft::ROUTES` is the route table of Weft's own API.

mod api;
mod comments;
mod example;
mod message;
mod openapi;
mod request;
mod template;
mod text;
pub mod weft;

pub use api::{Api, Body, Operation, Route, RouteError, RouteMatch, RouteTableError};
pub use example::example;
pub use message::{FieldError, read, read_all, write};
pub use openapi::document;
