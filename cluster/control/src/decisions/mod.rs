//! The decision log behind `weft why`.
//!
//! Each node keeps its recent decisions and observations in a size-limited [`History`]. The node that serves a
//! [`DecisionQuery`] collects the matching records of all nodes, and merges them by time.

mod changes;
mod event;
mod history;
mod merge;
mod query;

pub use changes::{of_members, of_view};
pub use event::EventAddress;
pub use history::History;
pub use merge::{merged, subject};
pub use query::DecisionQuery;

#[cfg(test)]
mod tests;
