//! The real planner and registry, in a model of the nodes and their Raft groups.

mod cases;
mod model;
mod properties;
