//! The commands of `weft` that run a node, or that work on its configuration, certificates or data directory.
//!
//! - [`start`] runs one node and [`dev`] a local cluster. Both call `weft_node::run`, which starts the node's threads.
//! - [`config`] checks and prints the configuration, and [`ca`] issues certificates. [`upgrade_config`] loads it for the
//!   report before an upgrade.
//! - [`shard`] and [`recover`] read or change the data directory of a stopped node.
//! - [`agent`] runs an agent, and [`bundle`] collects diagnostics.

// These macros shadow the standard ones, and escape control characters.
#[macro_use]
extern crate weft_cli_base;

pub mod agent;
pub mod bundle;
pub mod ca;
pub mod config;
pub mod dev;
pub mod recover;
mod reload;
pub mod shard;
pub mod start;
mod supervisor;
pub mod upgrade_config;
