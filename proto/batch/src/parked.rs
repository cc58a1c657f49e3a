//! The headers that a parked event has in its dead-letter topic.

/// The topic that it was published to.
pub const TOPIC: &str = "weft-origin-topic";
/// Its partition there.
pub const PARTITION: &str = "weft-origin-partition";
/// Its offset there.
pub const OFFSET: &str = "weft-origin-offset";
/// The epoch that stored it.
pub const EPOCH: &str = "weft-origin-epoch";
/// The group that gave it up.
pub const GROUP: &str = "weft-group";
/// How often its delivery had failed.
pub const FAILURES: &str = "weft-failures";
/// Why it was given up.
pub const REASON: &str = "weft-reason";
/// When, in milliseconds since 1970.
pub const PARKED_MS: &str = "weft-parked-ms";
