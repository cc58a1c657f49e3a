//! Converts between Kafka records and events. A record that is converted to an event and back is unchanged.
//!
//! A record with only a key, a value and a timestamp is converted without allocating.

mod inbound;
mod outbound;
#[cfg(test)]
mod tests;

use weft_kafka_mapping::headers;

pub(crate) use inbound::{PackError, PackOptions, pack_records};
pub(crate) use outbound::append_record_batch;
