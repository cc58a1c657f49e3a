//! What operators are told of the cluster, and what they may have done to it.

pub mod check;
mod nodes;
mod status;

pub use nodes::{homes, losses, may_drain, may_remove, may_transfer, named, next_level, spread};
pub use status::{Leader, absence, live, members, shard, summary};
