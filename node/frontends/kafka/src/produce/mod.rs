//! The Produce and InitProducerId requests.
//!
//! Each record batch becomes exactly one batch of events, which is stored whole or not at all. Every batch is published with
//! COMMITTED, whatever `acks` the client asks for.

mod batch;
mod enlist;
mod errors;
mod history;
mod producer_id;
mod session;
#[cfg(test)]
mod tests;

pub(crate) use producer_id::init_producer_id;
pub(crate) use session::ProduceSession;
