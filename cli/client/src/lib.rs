//! The commands of `weft` that act on a running cluster, one module per command.
//!
//! Each module's `run` takes its arguments, the `Target` to connect to and the `Output` for results, and calls the
//! cluster through `weft-sdk`, or a node's admin port through [`admin_port`]. The commands run on one thread, apart
//! from `bench` and blocking reads of input. The crate does not link the node, so a change to the mesh or the broker does not
//! rebuild it.

// These macros shadow the standard ones, and escape control characters.
#[macro_use]
extern crate weft_cli_base;

pub mod access;
pub mod admin_port;
pub mod apply;
pub mod backup;
pub mod bench;
mod bypasses;
pub mod call;
mod call_stats;
pub mod check;
pub mod cluster;
pub mod demo;
mod discards;
pub mod event;
mod exposures;
pub mod file;
mod filter;
pub mod flow;
pub mod get;
pub mod group;
pub mod handler;
pub mod health;
pub mod lock;
pub mod login;
pub mod mirror;
pub mod namespace;
mod offsets;
mod owners;
mod prompt;
mod proto_source;
pub mod publish;
pub mod request;
mod retention;
pub mod safe_to_stop;
pub mod scaling;
pub mod schedule;
pub mod schema;
mod scrub;
mod secret_input;
pub mod service;
mod slots;
pub mod subscribe;
pub mod tap;
pub mod thrift;
pub mod top;
pub mod topic;
pub mod transaction;
mod trial_roles;
pub mod upgrade_check;
pub mod user;
pub mod why;
