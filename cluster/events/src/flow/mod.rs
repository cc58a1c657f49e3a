//! Queueing analysis of a consumer group: an M/M/c queue ([`Queue`]), the lifecycle of an event as a Markov chain
//! ([`Lifecycle`]), and the measurements for both ([`Meter`]).
//!
//! Sources: L. Kleinrock, Queueing Systems, Volume 1, sections 3.5 and 5.10 (M/M/m, Erlang C); D. Gross et al., Fundamentals of Queueing
//! Theory, section 2.3 (the distribution of response times); J. G. Kemeny and J. L. Snell, Finite Markov Chains, chapter 3 (absorbing chains).

mod lifecycle;
mod meter;
mod queue;
mod report;
#[cfg(test)]
mod tests;

pub use lifecycle::{Lifecycle, LifecycleOutcome};
pub use meter::{Counts, Meter, PERIOD, Timed};
pub use queue::{Queue, SERVERS_MAX};
pub use report::report;
