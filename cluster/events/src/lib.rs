//! The state machines of the event bus: shards, publishing and delivery.
//!
//! - [`shard`] is the replicated state of a shard: offsets, producer sequences, cursors, delayed events and the outbox.
//! - [`forward`] decides which batches the publisher's node sends to a shard leader, and which it retries.
//! - [`delivery`] assigns a group's events to its consumers, and [`permits`] enforces the group's limits across shards.
//! - [`session`] passes a consumer's deliveries from all shards to its client, whatever the protocol.
//! - [`outputs`] packs the events that acks publish, and decides which of them the shard leader sends.
//! - [`observer_start`] and [`last_events`] resolve where an observer begins to read, and [`range_piece`] cuts the batches of a repair.
//! - [`read_replica`] chooses the follower that serves the readers of a zone.
//! - [`key_index`] finds the latest event of a key, [`schedule`] computes ticks, and [`outbox`] routes dead letters.
//! - [`flow`], [`pending`] and [`stalls`] report on progress, and [`rejections`] builds the errors of these paths.
//!
//! Everything is synchronous and deterministic, and takes time as an argument. `weft-shard` and `weft-broker` perform the I/O.
//! A shard's `apply` sees only that shard's state and log time, never the registry, because replicas have different views of it.

pub mod cut;
pub mod delivery;
pub mod file_holds;
pub mod flow;
pub mod forward;
pub mod jobs;
pub mod key_index;
pub mod last_events;
pub mod observer_start;
pub mod outbox;
pub mod outputs;
pub mod pending;
pub mod permits;
pub mod range_piece;
pub mod read_replica;
pub mod rejections;
pub mod schedule;
pub mod session;
pub mod shard;
pub mod stalls;
