//! The decision log behind `weft why`.
//!
//! Each node keeps its recent decisions and observations in a size-limited [`History`]. The node that serves a
//! [`DecisionQuery`] collects the matching records of all nodes, and merges them by time.

mod event;
mod history;
mod merge;
mod question/*=>query*/;
mod seen/*=>changes*/;

pub use event::EventPlace;
pub use history::History;
pub use merge::{merged, subject};
pub use question::Question;
pub use seen::{of_members, of_view};

#[cfg(test)]
mod tests;
