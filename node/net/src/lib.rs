//! Networking primitives shared by the mesh, the listener and the frontends.
//!
//! - [`budget`]: a `MemoryBudget` hands out grants that are released on drop. Reserving never waits, and fails at the
//!   limit.
//! - [`endpoint`]: the `Dialer` opens connections to instances, with optional TLS, and detects the wire format of
//!   Thrift servers. Calls and health checks share it, so a check fails whenever a call could not connect.
//! - [`forwarding`]: the values of the `Forwarded` headers, cached for each connection.
//! - [`http2`]: additions to the h2 crate. `MeteredIo` inspects the frames that h2 does not expose, `WriteBuffer`
//!   coalesces writes, `SendBody` sends under flow control, and `SendWindow` keeps one unread stream from blocking a
//!   connection.
//! - [`http1`]: raw request targets and interim responses, which the `http` crate's types cannot hold.
//! - [`one_request`]: a client for a single HTTP/1.1 request.
//!
//! The crate starts no threads, and runs on its callers' tasks. All sockets and DNS lookups come from `Host`, so the
//! same code runs in simulations.

pub mod budget;
pub mod endpoint;
pub mod forwarding;
pub mod http1;
pub mod http2;
pub mod one_request;
