//! The protocols that the mesh proxies. Only these modules may name one.

pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod tcp;
pub(crate) mod thrift;
