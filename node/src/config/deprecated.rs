//! Keys of earlier releases that are still accepted, with a warning.

/// A key that was renamed or removed.
pub(super) struct DeprecatedKey {
    pub(super) key: &'static str,
    pub(super) successor: &'static str,
    /// Whether the value carries over. If not, the successor has a different meaning and the value is ignored.
    pub(super) is_renamed: bool,
}

const fn renamed(key: &'static str, successor: &'static str) -> DeprecatedKey {
    DeprecatedKey { key, successor, is_renamed: true }
}

pub(super) static DEPRECATED_KEYS: [DeprecatedKey; 9] = [
    renamed("admin.close_patience", "admin.close_timeout"),
    renamed("admin.headers_patience", "admin.headers_timeout"),
    // The old key limited one connection and its successor limits the whole node, so the old value would be far too small.
    DeprecatedKey { key: "calls.connection_window", successor: "calls.unread_bytes_max", is_renamed: false },
    renamed("events.open_patience", "events.open_timeout"),
    renamed("events.publish_patience", "events.publish_timeout"),
    renamed("forward.attempt_patience", "forward.attempt_timeout"),
    renamed("forward.publish_patience", "forward.publish_timeout"),
    renamed("node.stop_patience", "node.stop_timeout"),
    renamed("shards.queue_patience", "shards.queue_timeout"),
];

impl DeprecatedKey {
    /// The warning for a use of this key in `source`: a file, an environment variable or a flag.
    pub(super) fn warning(&self, source: &str) -> String {
        let DeprecatedKey { key, successor, is_renamed } = self;
        if *is_renamed {
            format!("{source}: {key} is deprecated; use {successor}")
        } else {
            format!("{source}: {key} is deprecated and has no effect; remove it, and see {successor}")
        }
    }
}
