//! Failure detection, quorums and leader election: the decisions that need no cluster metadata.
//!
//! - [`membership`] is the identity that a node gossips, and [`lineage`] detects a node that started from an old copy of its data.
//! - [`link`] decides whether a peer is alive, suspect or dead, and [`clock`] estimates the offset of its clock.
//! - [`quorum`] counts majorities, also during a membership change, and [`catch_up`] decides whether a replica keeps up with its leader.
//! - [`failover`] surveys the surviving replicas of a dead leader, and [`election`] picks the one that campaigns.
//! - [`quiescence`] decides when an idle Raft group stops its heartbeats.
//! - [`recovery`] plans the recovery from a permanent loss of quorum, and [`range_repair`] decides which copies can repair a segment.
//!
//! The state machines are synchronous and deterministic, and take time as an argument. `weft-link`, `weft-raft` and `weft-replicas`
//! drive them. Failure detection affects only liveness: Raft stays safe if a live peer is declared dead.

pub mod catch_up;
pub mod clock;
pub mod election;
pub mod failover;
pub mod lineage;
pub mod link;
pub mod membership;
pub mod quiescence;
pub mod quorum;
pub mod range_repair;
pub mod recovery;
pub mod steady_clock;
