//! The event broker, independent of any client protocol.
//!
//! Frontends translate their requests into [`sessions`], which validate and batch events. [`forward`] routes batches and
//! subscriptions to the shard leaders, through failovers. [`files`] stores files as chunks in topics, and [`outbox`] publishes dead
//! letters.

pub mod files;
pub mod forward;
pub mod outbox;
pub mod sessions;
