//! Networking primitives shared by the mesh and the frontends: outbound connections, HTTP/2 flow control and memory budgets.

pub mod budget;
pub mod endpoint;
pub mod http1;
pub mod http2;
