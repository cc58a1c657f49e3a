//! The keys of instance metadata that agents set and nodes read.

/// The key of an instance that is shutting down. Its value is ignored.
pub const DRAINING_KEY: &str = "weft.draining";
/// The key of an instance whose agent accepts grants, and therefore direct connections. Its value is ignored.
pub const GRANTS_KEY: &str = "weft.grants";
/// The key of an instance whose pod is not ready. Its value is ignored.
pub const UNREADY_KEY: &str = "weft.unready";
/// The end of the TLS name of an instance that has an agent. A node presents its cluster certificate to such an instance.
pub const AGENT_DOMAIN: &str = ".agent.weft.invalid";
