//! The keys of instance metadata that agents set and nodes read.

/// The key of an instance that is shutting down. Its value is ignored.
pub const DRAINING_KEY: &str = "weft.draining";
/// The key of an instance whose agent accepts grants, and therefore direct connections. Its value is ignored.
pub const GRANTS_KEY: &str = "weft.grants";
