//! Why things are as they are: what a node has decided, or seen of others, and what of that answers a question.
//!
//! Each node keeps its own decisions for a while, within bytes. Whoever is asked gathers those of all nodes.

mod event;
mod history;
mod merge;
mod question;
mod seen;

pub use event::EventPlace;
pub use history::History;
pub use merge::{merged, subject};
pub use question::Question;
pub use seen::{of_members, of_view};

#[cfg(test)]
mod tests;
