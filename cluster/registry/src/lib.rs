//! The registry, which is the cluster's replicated metadata, and the rules that read it.
//!
//! - [`registry`] is the Raft state machine of nodes, topics, groups, services, tokens and the shard table.
//! - [`view`] combines an immutable snapshot of it with gossip. All other crates read the cluster through this `ClusterView`.
//! - [`health`] adds the replicas' progress to a view, and decides whether a node has a majority.
//! - [`access`] authorizes a caller against a view.
//! - [`policy`] and [`group_config`] interpret the settings that the registry stores for services and consumer groups.
//! - [`placement`] assigns replicas and leaders to nodes, and [`operate`] reports health and validates operators' requests.
//!
//! Everything is synchronous and deterministic. Every replica must get the same result from a command, also during a rolling upgrade.
//! `apply` therefore reads only the state and the log time, and a new command or rule takes effect at a new feature level.

pub mod access;
pub mod group_config;
pub mod health;
pub mod operate;
pub mod placement;
pub mod policy;
pub mod registry;
pub mod view;
