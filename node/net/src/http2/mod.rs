//! HTTP/2 support for connections to clients and instances: traffic statistics, write coalescing and flow control.

mod frames;
pub mod headers;
pub mod hops;
mod send_body;
mod send_window;
pub mod timeout;
mod traffic;
mod write_buffer;

pub use send_body::{BodySendError, SendBody};
pub use send_window::SendWindow;
pub use timeout::grpc_timeout;
pub use traffic::{IoStats, MeteredIo};
pub use write_buffer::{GATHERED_BYTES_MAX, WriteBuffer};
