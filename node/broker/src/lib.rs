//! The event broker, independent of any client protocol.
//!
//! - [`sessions`] is the API that frontends call. Its `SessionManager` authorizes callers, validates and packs events,
//!   applies quotas, and runs publish streams and subscriptions.
//! - [`forward`] routes batches, reads and delivery streams to the shard leaders, local or remote. Its `Forwarder`
//!   looks leaders up in the `ClusterView` and follows them through failovers.
//! - [`outbox`] publishes the dead letters that this node's shards have recorded, and [`outputs`] the events that
//!   their acks carried.
//! - [`key_placement`] tells the registry of topics whose keys are not where the partitioner puts them.
//!
//! # Tasks
//!
//! A session is a future that the frontend polls. The crate spawns a task for each delivery stream to a shard, shared
//! feed, polled subscription, shared consumer and batch pipeline. One task sends batches to other nodes, one drains
//! the outboxes, and one the outputs. Expensive schema validation runs on blocking threads.
//!
//! # Invariants
//!
//! - The broker stores nothing itself. Offsets, producer sequences and group cursors live in the shards.
//! - A stream's batches for one partition are sent to its leader in order.
//! - A client's batch holds a reservation under `events.publish_bytes_max` until its append has a result.
//! - Deliveries are limited by credit and bytes, so a client that stops reading cannot make the node buffer without
//!   bound.
//! - A consumer's buffered deliveries are discarded when their partition gets a new leader epoch.

pub mod forward;
pub mod key_placement;
pub mod outbox;
pub mod outputs;
pub mod sessions;
