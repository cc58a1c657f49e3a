//! The Rust SDK's wrappers of sockets and HTTP/2 bodies, and its rotation of addresses. They know none of Weft's messages.
//! Applications use `weft-sdk`.

mod causes;
mod greeting;
mod liveness;
mod nodes;
mod peeked_body;
mod stream_monitor;
mod tcp;
pub mod tls_failure;
mod zone;

pub use causes::{chain, is_refused_stream, root_cause, transport_message};
pub use greeting::{Greeting, GreetingReader};
pub use liveness::{Liveness, WatchedIo};
pub use nodes::Nodes;
pub use peeked_body::PeekedBody;
pub use stream_monitor::{HEARTBEAT_MS, MonitoredBody, with_keep_alives};
pub use tcp::AddressRotation;
