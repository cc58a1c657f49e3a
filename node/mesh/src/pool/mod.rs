//! The limits and supervision that the protocols' connection pools share.

pub(crate) mod concurrency;
pub(crate) mod host_watch;
pub(crate) mod idle;
