//! The commands of `weft` for topics, events, consumer groups, files and backups, one module per command.
//!
//! Each module's `run` takes its arguments, the `Target` to connect to and the `Output` for results, and calls the
//! cluster through `weft-sdk`. Like `weft-cli-client`, the crate does not link the node.

// These macros shadow the standard ones, and escape control characters.
#[macro_use]
extern crate weft_cli_base;

pub mod backup;
pub mod event;
pub mod file;
pub mod flow;
pub mod get;
pub mod group;
pub mod handler;
pub mod lock;
pub mod mirror;
mod owners;
pub mod publish;
pub mod request;
mod retention;
pub mod schedule;
pub mod subscribe;
pub mod topic;
pub mod transaction;
