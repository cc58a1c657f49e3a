//! Wrappers of sockets and HTTP/2 bodies, and the rotation of addresses. They use none of Weft's messages.

mod causes;
mod liveness;
mod nodes;
mod peeked_body;
mod stream_monitor;
mod tcp;
pub(crate) mod tls_failure;
mod zone;

pub(crate) use causes::{chain, is_refused_stream, root_cause, transport_message};
pub(crate) use liveness::{Liveness, WatchedIo};
pub(crate) use nodes::Nodes;
pub(crate) use peeked_body::PeekedBody;
pub(crate) use stream_monitor::{HEARTBEAT_MS, MonitoredBody, with_keep_alives};
pub(crate) use tcp::AddressRotation;
